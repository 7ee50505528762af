// Creates, changes and deletes the sample objects of `verify`. The cluster's controllers also act on them.

package main

import (
	"context"
	"encoding/json"
	"log"
	"os"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/client-go/rest"
)

// sample is sent as untyped JSON, so that Go does not normalize its values before the server sees them.
type sample struct {
	unstructured.Unstructured
	resource *resource
}

// readSamples reads files that each hold a JSON or YAML array of objects, and moves the objects into a namespace.
func readSamples(files []string, namespace string) []*sample {
	var samples []*sample
	for _, file := range files {
		var objects []any
		check(yaml.Unmarshal(must(os.ReadFile(file)), &objects))
		for _, object := range objects {
			s := &sample{}
			s.Object = object.(map[string]any)
			if s.GetNamespace() != "" {
				s.SetNamespace(namespace)
			}
			if s.GetKind() == "Event" {
				check(unstructured.SetNestedField(s.Object, namespace, "involvedObject", "namespace"))
			}
			// UIDs and addresses differ between clusters.
			s.SetOwnerReferences(nil)
			if spec, ok := s.Object["spec"].(map[string]any); ok && spec["clusterIP"] != "None" {
				delete(spec, "clusterIP")
			}
			samples = append(samples, s)
		}
	}
	return samples
}

func (s *sample) locate(request *rest.Request) *rest.Request {
	return request.NamespaceIfScoped(s.GetNamespace(), s.GetNamespace() != "").Resource(s.resource.plural)
}

func (s *sample) post(ctx context.Context) error {
	request := s.locate(s.resource.writer.Post()).SetHeader("Content-Type", jsonType)
	body, err := request.Body(must(s.MarshalJSON())).DoRaw(ctx)
	if err != nil {
		log.Printf("%s %s was rejected: %s", s.GetKind(), s.GetName(), body)
		return err
	}
	var created unstructured.Unstructured
	check(created.UnmarshalJSON(body))
	s.SetUID(created.GetUID())
	return nil
}

func (s *sample) patch(ctx context.Context, body []byte, subresource ...string) error {
	request := s.locate(s.resource.writer.Patch(types.MergePatchType)).Name(s.GetName()).SubResource(subresource...)
	return ignoreNotFound(request.Body(body).Do(ctx).Error())
}

// create creates the object, modifies it and writes its status.
func (s *sample) create(ctx context.Context) error {
	err := s.post(ctx)
	if apierrors.IsConflict(err) || apierrors.IsAlreadyExists(err) {
		s.SetName(s.GetName() + "-sample")
		err = s.post(ctx)
	}
	if err != nil {
		return err
	}
	if err := s.patch(ctx, annotationPatch(1)); err != nil {
		return err
	}
	if s.Object["status"] == nil {
		return nil
	}

	err = s.patch(ctx, must(json.Marshal(map[string]any{"status": s.Object["status"]})), "status")
	if apierrors.IsInvalid(err) {
		// The status may contradict the one that a controller has already written.
		log.Printf("status skipped: %v", err)
		return nil
	}
	return err
}

// remove deletes the object without waiting for a kubelet or a finalizer.
func (s *sample) remove(ctx context.Context) error {
	request := s.locate(s.resource.writer.Delete()).Name(s.GetName())
	request = request.Param("gracePeriodSeconds", "0").Param("propagationPolicy", "Background")
	if err := request.Do(ctx).Error(); err != nil {
		return ignoreNotFound(err)
	}
	return s.patch(ctx, []byte(`{"metadata":{"finalizers":null}}`))
}

func ignoreNotFound(err error) error {
	if apierrors.IsNotFound(err) {
		return nil
	}
	return err
}
