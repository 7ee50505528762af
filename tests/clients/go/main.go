// This program runs unmodified client-go against any Kubernetes API server. The script `build` compiles it.
//
//	goclient verify [FLAGS] SAMPLES...   checks that protobuf and JSON responses decode to the same values
//	goclient bench [FLAGS]               measures informers and watches; see docs/reference/benchmarks.md
//
// Use a disposable cluster: the samples include Nodes and role bindings, and a failed run leaves its objects behind.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
)

const (
	protobufType = runtime.ContentTypeProtobuf
	jsonType     = runtime.ContentTypeJSON
	pollInterval = 100 * time.Millisecond
)

var (
	kubeconfig = flag.String("kubeconfig", os.Getenv("KUBECONFIG"), "an administrator's kubeconfig")
	server     = flag.String("server", "", "URL of the API server, instead of the kubeconfig's")
	timeout    = flag.Duration("timeout", 10*time.Minute, "time limit of the whole run")
	useGzip    = flag.Bool("gzip", true, "let the server compress its responses")
)

func main() {
	log.SetFlags(log.Ltime | log.Lshortfile)
	commands := map[string]func(context.Context){"verify": verify, "bench": bench}
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		log.Fatal("usage: goclient verify|bench -help")
	}
	check(flag.CommandLine.Parse(os.Args[2:]))

	ctx, cancel := context.WithTimeout(context.Background(), *timeout)
	defer cancel()
	commands[os.Args[1]](ctx)
}

// check ends the program if there is an error, and prints its caller's line.
func check(err error) {
	if err != nil {
		log.Output(2, err.Error())
		os.Exit(1)
	}
}

// must is check for a call that also returns a value.
func must[T any](value T, err error) T {
	if err != nil {
		log.Output(2, err.Error())
		os.Exit(1)
	}
	return value
}

// encodingGuard rejects successful responses of another media type, which client-go would silently accept.
type encodingGuard struct {
	mediaType string
	next      http.RoundTripper
}

func (g encodingGuard) RoundTrip(request *http.Request) (*http.Response, error) {
	if g.mediaType == jsonType {
		// The metadata client has no setting for JSON.
		clauses := strings.Split(request.Header.Get("Accept"), ",")
		clauses = slices.DeleteFunc(clauses, func(clause string) bool { return strings.Contains(clause, protobufType) })
		request = request.Clone(request.Context())
		request.Header.Set("Accept", strings.Join(clauses, ","))
	}

	response, err := g.next.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	actual := response.Header.Get("Content-Type")
	if response.StatusCode < http.StatusMultipleChoices && !strings.HasPrefix(actual, g.mediaType) {
		response.Body.Close()
		return nil, fmt.Errorf("the response is %q, not %s", actual, g.mediaType)
	}
	return response, nil
}

// connection is an HTTP/2 connection on which all responses have one media type.
type connection struct {
	config *rest.Config
	http   *http.Client
}

func connect(mediaType string) connection {
	config := must(clientcmd.BuildConfigFromFlags("", *kubeconfig))
	if *server != "" {
		config.Host = *server
	}
	config.QPS = -1
	config.ContentType = mediaType
	config.AcceptContentTypes = protobufType + "," + jsonType
	config.NegotiatedSerializer = scheme.Codecs.WithoutConversion()
	config.DisableCompression = !*useGzip
	config.WarningHandler = rest.NoWarnings{}
	// Clients without a dialer of their own share one connection.
	config.Dial = (&net.Dialer{}).DialContext
	config.Wrap(func(next http.RoundTripper) http.RoundTripper { return encodingGuard{mediaType, next} })
	return connection{config, must(rest.HTTPClientFor(config))}
}

// client returns the REST client that the generated clientset wraps for an API version.
func (c connection) client(version schema.GroupVersion) *rest.RESTClient {
	config := rest.CopyConfig(c.config)
	config.GroupVersion = &version
	config.APIPath = "/apis"
	if version.Group == "" {
		config.APIPath = "/api"
	}
	return must(rest.RESTClientForConfigAndClient(config, c.http))
}

func (c connection) core() *rest.RESTClient {
	return c.client(corev1.SchemeGroupVersion)
}

// createNamespace returns the name of a new namespace, once that accepts pods.
func createNamespace(ctx context.Context, core *rest.RESTClient) string {
	namespace := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{GenerateName: "goclient-"}}
	check(core.Post().Resource("namespaces").Body(namespace).Do(ctx).Into(namespace))
	check(wait.PollUntilContextCancel(ctx, pollInterval, true, func(ctx context.Context) (bool, error) {
		account := core.Get().Namespace(namespace.Name).Resource("serviceaccounts").Name("default")
		return account.Do(ctx).Error() == nil, nil
	}))
	return namespace.Name
}

// annotationPatch returns a merge patch that sets the annotation "changed" to a number.
func annotationPatch(value int64) []byte {
	return fmt.Appendf(nil, `{"metadata":{"annotations":{"changed":"%d"}}}`, value)
}
