// Reads a resource in each form that Go clients use. Every read yields events, so one comparison serves all verbs.

package main

import (
	"context"
	"fmt"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/rest"
	"k8s.io/utils/ptr"
)

const eventTimeout = time.Minute

// reader reads one resource, in all namespaces. Either objects or metadata is set.
type reader struct {
	name     string
	plural   string
	objects  *rest.RESTClient
	metadata metadata.Getter
}

func objectReader(c connection, resource schema.GroupVersionResource) reader {
	return reader{name: c.config.ContentType, plural: resource.Resource, objects: c.client(resource.GroupVersion())}
}

func metadataReader(c connection, resource schema.GroupVersionResource) reader {
	client := must(metadata.NewForConfigAndClient(c.config, c.http))
	return reader{name: "metadata as " + c.config.ContentType, metadata: client.Resource(resource)}
}

func (r reader) collection(options metav1.ListOptions) *rest.Request {
	request := r.objects.Get().Resource(r.plural)
	return request.SpecificallyVersionedParams(&options, metav1.ParameterCodec, metav1.SchemeGroupVersion)
}

func (r reader) page(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
	if r.metadata != nil {
		return r.metadata.List(ctx, options)
	}
	return r.collection(options).Do(ctx).Get()
}

func (r reader) watch(ctx context.Context, options metav1.ListOptions) (watch.Interface, error) {
	options.Watch = true
	if r.metadata != nil {
		return r.metadata.Watch(ctx, options)
	}
	return r.collection(options).Watch(ctx)
}

// get returns one event, or none if the object does not exist.
func (r reader) get(ctx context.Context, namespace, name string) ([]watch.Event, error) {
	var object runtime.Object
	var err error
	if r.metadata != nil {
		object, err = r.metadata.Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
	} else {
		request := r.objects.Get().NamespaceIfScoped(namespace, namespace != "")
		object, err = request.Resource(r.plural).Name(name).Do(ctx).Get()
	}
	if apierrors.IsNotFound(err) {
		return nil, nil
	}
	return []watch.Event{{Type: watch.Added, Object: object}}, err
}

// list reads all pages of at most limit objects; 0 means no limit.
func (r reader) list(ctx context.Context, limit int64) ([]watch.Event, error) {
	var events []watch.Event
	var announcedTotals []int
	options := metav1.ListOptions{Limit: limit}
	for {
		page, err := r.page(ctx, options)
		if err != nil {
			return nil, err
		}
		items := must(meta.ExtractList(page))
		header := must(meta.ListAccessor(page))
		if header.GetResourceVersion() == "" || limit > 0 && len(items) > int(limit) {
			return nil, fmt.Errorf("a page has %d items at version %q", len(items), header.GetResourceVersion())
		}
		for _, item := range items {
			events = append(events, watch.Event{Type: watch.Added, Object: item})
		}
		if remaining := header.GetRemainingItemCount(); remaining != nil {
			announcedTotals = append(announcedTotals, len(events)+int(*remaining))
		}
		options.Continue = header.GetContinue()
		if options.Continue == "" {
			break
		}
	}

	for _, total := range announcedTotals {
		if total != len(events) {
			return nil, fmt.Errorf("remainingItemCount announced %d objects, but there are %d", total, len(events))
		}
	}
	return events, nil
}

// watchUntil returns the events of a new watch, up to and including the first for which isLast holds.
func (r reader) watchUntil(
	ctx context.Context, options metav1.ListOptions, isLast func(watch.Event) bool,
) ([]watch.Event, error) {
	watcher, err := r.watch(ctx, options)
	if err != nil {
		return nil, err
	}
	return receiveUntil(watcher, isLast)
}

// streamingList returns the initial events of a watch, without the bookmark that ends them.
func (r reader) streamingList(ctx context.Context) ([]watch.Event, error) {
	options := metav1.ListOptions{
		SendInitialEvents:    ptr.To(true),
		ResourceVersionMatch: metav1.ResourceVersionMatchNotOlderThan,
		AllowWatchBookmarks:  true,
	}
	events, err := r.watchUntil(ctx, options, isBookmark)
	if err != nil {
		return nil, err
	}
	end := metadataOf(events[len(events)-1])
	if end.Annotations[metav1.InitialEventsAnnotationKey] != "true" || end.ResourceVersion == "" {
		return nil, fmt.Errorf("the first bookmark does not end the initial events: %v", end)
	}
	return events[:len(events)-1], nil
}

// receiveUntil returns events up to and including the first for which isLast holds, and stops the watch.
func receiveUntil(watcher watch.Interface, isLast func(watch.Event) bool) ([]watch.Event, error) {
	defer time.AfterFunc(eventTimeout, watcher.Stop).Stop()
	defer watcher.Stop()

	var events []watch.Event
	for event := range watcher.ResultChan() {
		if event.Type == watch.Error {
			return nil, eventError{apierrors.FromObject(event.Object)}
		}
		events = append(events, event)
		if isLast(event) {
			return events, nil
		}
	}
	return nil, fmt.Errorf("the watch ended or timed out after %v", versions(events))
}

// eventError is an error that came as an ERROR event, not as an HTTP status.
type eventError struct{ error }

func isBookmark(event watch.Event) bool {
	return event.Type == watch.Bookmark
}

func metadataOf(event watch.Event) *metav1.ObjectMeta {
	return event.Object.(metav1.ObjectMetaAccessor).GetObjectMeta().(*metav1.ObjectMeta)
}

// version identifies an event by its type, object and resource version.
func version(event watch.Event) string {
	object := metadataOf(event)
	return fmt.Sprintf("%s %s/%s@%s", event.Type, object.Namespace, object.Name, object.ResourceVersion)
}

func versions(events []watch.Event) []string {
	var all []string
	for _, event := range events {
		all = append(all, version(event))
	}
	return all
}
