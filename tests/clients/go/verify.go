// The command `verify`: every form of every built-in resource must decode to the same values as its plain JSON.
//
//	open watches -> create samples -> GET, LIST, streaming list -> delete samples -> compare watches -> bookmark, 410
//
// Only equal resource versions are compared, so the result does not depend on what controllers do meanwhile.

package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apimachinery/pkg/api/equality"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/diff"
	utiljson "k8s.io/apimachinery/pkg/util/json"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
	"k8s.io/utils/ptr"
)

const (
	// How often a read is repeated because objects changed between its two forms.
	maxReadAttempts = 50
	// A paged list is split into about this many pages.
	pagesPerList = 4
	// At most this many objects of a resource are also read one by one.
	maxGets = 100
	// Together, these exceed hactl's default history-bytes.
	fillerBytes     = 1_000_000
	maxFillerWrites = 300
	// Servers send a bookmark two seconds before a watch times out.
	bookmarkWatchSeconds = 5
)

// resource is one served version of a built-in resource.
type resource struct {
	kind   schema.GroupVersionKind
	plural string
	writer *rest.RESTClient
	// The first reader uses JSON, and the others are compared with it.
	readers []reader
	// One watch for each reader, all from the same resource version.
	watches []watch.Interface
}

type verifier struct {
	compared int
	failures int
}

func verify(ctx context.Context) {
	check(apiextensionsv1.AddToScheme(scheme.Scheme))
	// Protobuf messages have no TypeMeta. The Go type that the envelope selects is compared instead.
	check(equality.Semantic.AddFunc(func(_, _ metav1.TypeMeta) bool { return true }))
	check(equality.Semantic.AddFuncs(
		sameJSON[metav1.FieldsV1], sameJSON[runtime.RawExtension], sameJSON[apiextensionsv1.JSON]))

	v := &verifier{}
	resources := discover()
	configMaps := resources[corev1.SchemeGroupVersion.WithKind("ConfigMap")]
	namespace := createNamespace(ctx, configMaps.writer)
	for _, r := range resources {
		options := metav1.ListOptions{ResourceVersion: r.currentVersion(ctx)}
		for _, reader := range r.readers {
			r.watches = append(r.watches, must(reader.watch(ctx, options)))
		}
	}

	var samples []*sample
	for _, s := range readSamples(flag.Args(), namespace) {
		s.resource = resources[s.GroupVersionKind()]
		if s.resource == nil {
			log.Printf("sample skipped: %s is not served", s.GetKind())
			continue
		}
		v.report(s.resource, "create "+s.GetName(), s.create(ctx))
		if s.GetUID() != "" {
			samples = append(samples, s)
		}
	}
	for _, r := range resources {
		v.checkReads(ctx, r)
	}

	slices.Reverse(samples)
	for _, s := range samples {
		v.report(s.resource, "delete "+s.GetName(), s.remove(ctx))
	}
	for _, r := range resources {
		v.checkWatches(r, samples)
	}
	v.checkBookmarks(ctx, configMaps, namespace)
	v.checkExpiry(ctx, configMaps, namespace)
	check(configMaps.writer.Delete().Resource("namespaces").Name(namespace).Do(ctx).Error())

	fmt.Printf("%d resources, %d samples, %d objects compared, %d failures\n",
		len(resources), len(samples), v.compared, v.failures)
	if v.failures > 0 {
		log.Fatal("verification failed")
	}
}

// discover returns the built-in resources that can be watched.
func discover() map[schema.GroupVersionKind]*resource {
	asJSON := connect(jsonType)
	asProtobuf := connect(protobufType)
	client := must(discovery.NewDiscoveryClientForConfigAndClient(asJSON.config, asJSON.http))
	_, lists, err := client.ServerGroupsAndResources()
	check(err)

	resources := map[schema.GroupVersionKind]*resource{}
	for _, list := range lists {
		version := must(schema.ParseGroupVersion(list.GroupVersion))
		for _, served := range list.APIResources {
			kind := version.WithKind(served.Kind)
			// Debian does not package the Go type of APIService, so only its metadata is compared.
			isTyped := scheme.Scheme.Recognizes(kind)
			if !slices.Contains(served.Verbs, "watch") || !isTyped && kind.Kind != "APIService" {
				continue
			}
			name := version.WithResource(served.Name)
			r := &resource{kind: kind, plural: served.Name, writer: asJSON.client(version)}
			if isTyped {
				r.readers = []reader{objectReader(asJSON, name), objectReader(asProtobuf, name)}
			}
			r.readers = append(r.readers, metadataReader(asJSON, name), metadataReader(asProtobuf, name))
			resources[kind] = r
		}
	}
	return resources
}

func (r *resource) currentVersion(ctx context.Context) string {
	page := must(r.readers[0].page(ctx, metav1.ListOptions{Limit: 1}))
	return must(meta.ListAccessor(page)).GetResourceVersion()
}

// sameJSON compares embedded JSON, whose key order and escapes have no meaning.
func sameJSON[T any](a, b T) bool {
	var left, right any
	check(utiljson.Unmarshal(must(json.Marshal(a)), &left))
	check(utiljson.Unmarshal(must(json.Marshal(b)), &right))
	return reflect.DeepEqual(left, right)
}

func (v *verifier) report(r *resource, action string, err error) {
	if err != nil {
		v.failures++
		log.Printf("FAILED: %s %s: %s: %v", r.kind.GroupVersion(), r.plural, action, err)
	}
}

var errVersionsDiffer = errors.New("the objects or their resource versions differ")

// compare returns the first difference between the events of a reader and the expected ones.
func (v *verifier) compare(reader reader, expected, actual []watch.Event) error {
	if !slices.Equal(versions(expected), versions(actual)) {
		return fmt.Errorf("%w:\n%s", errVersionsDiffer, diff.Diff(versions(expected), versions(actual)))
	}
	for i, event := range expected {
		object := event.Object
		if reader.metadata != nil {
			partial := &metav1.PartialObjectMetadata{ObjectMeta: *metadataOf(event).DeepCopy()}
			maps.DeleteFunc(partial.Annotations, isConversionAnnotation)
			maps.DeleteFunc(metadataOf(actual[i]).Annotations, isConversionAnnotation)
			object = partial
		}
		if !equality.Semantic.DeepEqual(object, actual[i].Object) {
			return fmt.Errorf("%s differs:\n%s", version(event), diff.Diff(object, actual[i].Object))
		}
		v.compared++
	}
	return nil
}

// isConversionAnnotation recognizes the annotations that kube-apiserver adds to full objects, but not to metadata.
func isConversionAnnotation(key, _ string) bool {
	return key == "deprecated.daemonset.template.generation" || strings.HasPrefix(key, "autoscaling.alpha.")
}

type readFunc func(reader) ([]watch.Event, error)

// checkRead compares read, in each form, with reference in JSON. A streaming list has no order, so order is ignored.
func (v *verifier) checkRead(r *resource, action string, reference, read readFunc) {
	byVersion := func(a, b watch.Event) int { return strings.Compare(version(a), version(b)) }
	attempt := func(reader reader) error {
		expected := must(reference(r.readers[0]))
		actual, err := read(reader)
		if err != nil {
			return err
		}
		slices.SortFunc(expected, byVersion)
		slices.SortFunc(actual, byVersion)
		return v.compare(reader, expected, actual)
	}

	for _, reader := range r.readers {
		err := attempt(reader)
		for count := 1; count < maxReadAttempts && errors.Is(err, errVersionsDiffer); count++ {
			time.Sleep(pollInterval)
			err = attempt(reader)
		}
		v.report(r, action+", "+reader.name, err)
	}
}

func (v *verifier) checkReads(ctx context.Context, r *resource) {
	list := func(r reader) ([]watch.Event, error) { return r.list(ctx, 0) }
	objects := must(list(r.readers[0]))
	limit := int64(len(objects)/pagesPerList + 1)

	v.checkRead(r, "list", list, list)
	v.checkRead(r, "paged list", list, func(r reader) ([]watch.Event, error) { return r.list(ctx, limit) })
	v.checkRead(r, "streaming list", list, func(r reader) ([]watch.Event, error) { return r.streamingList(ctx) })
	for _, event := range objects[:min(len(objects), maxGets)] {
		object := metadataOf(event)
		get := func(r reader) ([]watch.Event, error) { return r.get(ctx, object.Namespace, object.Name) }
		v.checkRead(r, "get", get, get)
	}
}

// checkWatches compares the events of the open watches, up to the deletion of the resource's last sample.
func (v *verifier) checkWatches(r *resource, samples []*sample) {
	uids := sets.New[types.UID]()
	for _, s := range samples {
		// Events and autoscalers are also served in a second API version.
		if s.GetKind() == r.kind.Kind {
			uids.Insert(s.GetUID())
		}
	}
	if uids.Len() == 0 {
		v.report(r, "watch", errors.New("this kind has no sample"))
		return
	}

	var expected []watch.Event
	for i, reader := range r.readers {
		remaining := uids.Clone()
		events, err := receiveUntil(r.watches[i], func(event watch.Event) bool {
			if event.Type == watch.Deleted {
				remaining.Delete(metadataOf(event).UID)
			}
			return remaining.Len() == 0
		})
		if err != nil {
			v.report(r, "watch, "+reader.name, err)
			return
		}
		if i == 0 {
			expected = events
		} else {
			v.report(r, "watch, "+reader.name, v.compare(reader, expected, events))
		}
	}
}

// checkBookmarks compares periodic bookmarks, apart from their resource versions, which depend on timing.
func (v *verifier) checkBookmarks(ctx context.Context, r *resource, namespace string) {
	options := metav1.ListOptions{
		ResourceVersion:     r.currentVersion(ctx),
		AllowWatchBookmarks: true,
		TimeoutSeconds:      ptr.To[int64](bookmarkWatchSeconds),
	}
	var watches []watch.Interface
	for _, reader := range r.readers {
		watches = append(watches, must(reader.watch(ctx, options)))
	}
	// kube-apiserver sends a bookmark only if the resource has changed since the watch began.
	change := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "bookmark"}}
	check(r.writer.Post().Namespace(namespace).Resource(r.plural).Body(change).Do(ctx).Error())

	expected := []watch.Event{{Type: watch.Bookmark, Object: &corev1.ConfigMap{}}}
	for i, reader := range r.readers {
		events := must(receiveUntil(watches[i], isBookmark))
		bookmark := events[len(events)-1]
		if metadataOf(bookmark).ResourceVersion == "" {
			v.report(r, "bookmark, "+reader.name, errors.New("it has no resource version"))
		}
		metadataOf(bookmark).ResourceVersion = ""
		v.report(r, "bookmark, "+reader.name, v.compare(reader, expected, []watch.Event{bookmark}))
	}
}

// checkExpiry expects an ERROR event with code 410 for resource version 1. It writes until that version has expired.
// Writes may not achieve that on a new kube-apiserver, whose watch cache grows; restart it once before the run.
func (v *verifier) checkExpiry(ctx context.Context, r *resource, namespace string) {
	expectExpired := func(reader reader) error {
		options := metav1.ListOptions{ResourceVersion: "1"}
		_, err := reader.watchUntil(ctx, options, func(watch.Event) bool { return true })
		if event, ok := err.(eventError); ok && apierrors.IsResourceExpired(event.error) {
			status := event.error.(apierrors.APIStatus).Status()
			if status.Code == http.StatusGone && status.Status == metav1.StatusFailure && status.Message != "" {
				return nil
			}
		}
		return fmt.Errorf("expected an ERROR event with code 410, but the error is %v", err)
	}

	filler := &corev1.ConfigMap{
		ObjectMeta: metav1.ObjectMeta{Name: "filler"},
		Data:       map[string]string{"filler": strings.Repeat("x", fillerBytes)},
	}
	check(r.writer.Post().Namespace(namespace).Resource(r.plural).Body(filler).Do(ctx).Error())
	for count := int64(0); count < maxFillerWrites && expectExpired(r.readers[0]) != nil; count++ {
		request := r.writer.Patch(types.MergePatchType).Namespace(namespace).Resource(r.plural).Name(filler.Name)
		check(request.Body(annotationPatch(count)).Do(ctx).Error())
	}

	for _, reader := range r.readers {
		v.report(r, "expired watch, "+reader.name, expectExpired(reader))
	}
}
