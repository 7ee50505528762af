// The command `bench`: the start of many informers, and the latency of events with many watchers, all in protobuf.

package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	goruntime "runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	apiresource "k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

const (
	createConcurrency     = 64
	watchersPerConnection = 10
	syncPollInterval      = 5 * time.Millisecond
	// The unit of CPU times in /proc.
	ticksPerSecond = 100
)

var (
	podCount      = flag.Int("pods", 10_000, "bench: number of pods")
	informerCount = flag.Int("informers", 20, "bench: number of informers, each on its own connection")
	watcherCount  = flag.Int("watchers", 1000, "bench: number of watchers, each of which receives every event")
	writeCount    = flag.Int("writes", 100, "bench: number of writes whose events are timed")
	writeInterval = flag.Duration("interval", 250*time.Millisecond, "bench: time between those writes")
	serverPIDs    = flag.String("pids", "", "bench: local server processes, separated by spaces; the API server first")
	keep          = flag.Bool("keep", false, "bench: do not delete the namespace")
)

// figures holds the results of one measurement. Each name ends with its unit.
type figures map[string]float64

func bench(ctx context.Context) {
	if min(*podCount, *informerCount, *watcherCount, *writeCount) < 1 {
		log.Fatal("all counts must be positive")
	}
	// Protobuf responses to the writes could fill the server's caches.
	writer := connect(jsonType).core()
	namespace := createNamespace(ctx, writer)
	inParallel(createConcurrency, func(first int) {
		for number := first; number < *podCount; number += createConcurrency {
			check(writer.Post().Namespace(namespace).Resource("pods").Body(newPod(number)).Do(ctx).Error())
		}
	})

	// An informer accepts a stale list. After a consistent read, the server has all pods.
	podsVersion(ctx, writer, namespace)

	results := map[string]figures{}
	results["list"] = syncInformers(ctx, namespace, false)
	results["streaming_list"] = syncInformers(ctx, namespace, true)
	results["watch"] = timeEvents(ctx, writer, namespace)
	fmt.Println(string(must(json.MarshalIndent(results, "", "  "))))

	if !*keep {
		check(writer.Delete().Resource("namespaces").Name(namespace).Do(ctx).Error())
	}
}

func inParallel(count int, work func(number int)) {
	var group sync.WaitGroup
	for number := 0; number < count; number++ {
		group.Add(1)
		go func(number int) {
			defer group.Done()
			work(number)
		}(number)
	}
	group.Wait()
}

func podName(number int) string {
	return fmt.Sprintf("pod-%06d", number)
}

// newPod returns a typical application's pod, which no scheduler is responsible for.
func newPod(number int) *corev1.Pod {
	probe := &corev1.Probe{}
	probe.HTTPGet = &corev1.HTTPGetAction{Path: "/healthz", Port: intstr.FromInt32(8080)}
	requests := corev1.ResourceList{"cpu": apiresource.MustParse("100m"), "memory": apiresource.MustParse("64Mi")}
	container := corev1.Container{
		Name:           "main",
		Image:          "none:1",
		Ports:          []corev1.ContainerPort{{Name: "http", ContainerPort: 8080}},
		Resources:      corev1.ResourceRequirements{Requests: requests},
		ReadinessProbe: probe,
		LivenessProbe:  probe,
	}
	for i := 0; i < 15; i++ {
		setting := corev1.EnvVar{Name: fmt.Sprint("SETTING_", i), Value: strings.Repeat("x", 20)}
		container.Env = append(container.Env, setting)
	}
	return &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Name: podName(number), Labels: map[string]string{"app": "shop"}},
		Spec:       corev1.PodSpec{SchedulerName: "bench-none", Containers: []corev1.Container{container}},
	}
}

func podsRequest(core *rest.RESTClient, namespace string, options metav1.ListOptions) *rest.Request {
	return core.Get().Namespace(namespace).Resource("pods").VersionedParams(&options, scheme.ParameterCodec)
}

// podSource is the ListerWatcher of one informer.
type podSource struct {
	ctx       context.Context
	core      *rest.RESTClient
	namespace string
	streaming bool
}

// decodeSlots limits how many fully decoded lists are in memory, without leaving a processor idle.
var decodeSlots = make(chan struct{}, goruntime.GOMAXPROCS(0))

func (s podSource) List(options metav1.ListOptions) (runtime.Object, error) {
	if s.streaming {
		log.Fatal("an informer fell back from a streaming list to an ordinary one")
	}
	response := podsRequest(s.core, s.namespace, options).Do(s.ctx)

	decodeSlots <- struct{}{}
	defer func() { <-decodeSlots }()
	list := &corev1.PodList{}
	check(response.Into(list))
	for i := range list.Items {
		strip(&list.Items[i])
	}
	return list, nil
}

func (s podSource) Watch(options metav1.ListOptions) (watch.Interface, error) {
	options.Watch = true
	return podsRequest(s.core, s.namespace, options).Watch(s.ctx)
}

// IsWatchListSemanticsUnSupported makes client-go's reflector use an ordinary list.
func (s podSource) IsWatchListSemanticsUnSupported() bool {
	return !s.streaming
}

// strip drops all but the identity of a decoded pod, because one process holds the caches of all informers.
func strip(pod *corev1.Pod) *corev1.Pod {
	identity := metav1.ObjectMeta{Namespace: pod.Namespace, Name: pod.Name, ResourceVersion: pod.ResourceVersion}
	*pod = corev1.Pod{ObjectMeta: identity}
	return pod
}

// syncInformers starts all informers at once, and measures until the last has synced.
func syncInformers(ctx context.Context, namespace string, streaming bool) figures {
	ctx, stop := context.WithCancel(ctx)
	defer stop()

	syncOne := func(int) {
		source := podSource{ctx, connect(protobufType).core(), namespace, streaming}
		informer := cache.NewSharedInformer(source, &corev1.Pod{}, 0)
		check(informer.SetTransform(func(pod any) (any, error) { return strip(pod.(*corev1.Pod)), nil }))
		go informer.RunWithContext(ctx)

		hasSynced := func(context.Context) (bool, error) { return informer.HasSynced(), nil }
		check(wait.PollUntilContextCancel(ctx, syncPollInterval, true, hasSynced))
		if count := len(informer.GetStore().ListKeys()); count != *podCount {
			log.Fatalf("an informer has %d of %d pods", count, *podCount)
		}
	}
	return measure(func() { inParallel(*informerCount, syncOne) })
}

// timeEvents measures the time from when a write is due until a watcher has decoded its event.
func timeEvents(ctx context.Context, writer *rest.RESTClient, namespace string) figures {
	options := metav1.ListOptions{Watch: true, ResourceVersion: podsVersion(ctx, writer, namespace)}
	var watchers []watch.Interface
	var core *rest.RESTClient
	for number := 0; number < *watcherCount; number++ {
		if number%watchersPerConnection == 0 {
			core = connect(protobufType).core()
		}
		watchers = append(watchers, must(podsRequest(core, namespace, options).Watch(ctx)))
	}

	var start time.Time
	// No write waits for an earlier one, so a slow server does not reduce its own load.
	write := func(number int) {
		due := time.Duration(number+1) * *writeInterval
		time.Sleep(due - time.Since(start))
		request := writer.Patch(types.MergePatchType).Namespace(namespace).Resource("pods")
		check(request.Name(podName(number % *podCount)).Body(annotationPatch(int64(due))).Do(ctx).Error())
	}
	latencies := make([][]time.Duration, len(watchers))
	receive := func(number int) {
		for len(latencies[number]) < *writeCount {
			event := <-watchers[number].ResultChan()
			if event.Type != watch.Modified {
				log.Fatalf("a watch ended after %d events: %v", len(latencies[number]), event)
			}
			due := time.Duration(must(strconv.ParseInt(metadataOf(event).Annotations["changed"], 10, 64)))
			latencies[number] = append(latencies[number], time.Since(start)-due)
		}
	}
	result := measure(func() {
		start = time.Now()
		go inParallel(*writeCount, write)
		inParallel(len(watchers), receive)
	})
	for _, watcher := range watchers {
		watcher.Stop()
	}

	all := slices.Concat(latencies...)
	slices.Sort(all)
	result["p50_ms"] = all[len(all)/2].Seconds() * 1000
	result["p99_ms"] = all[len(all)*99/100].Seconds() * 1000
	return result
}

// podsVersion returns the current resource version, from a consistent read.
func podsVersion(ctx context.Context, core *rest.RESTClient, namespace string) string {
	list := &corev1.PodList{}
	check(podsRequest(core, namespace, metav1.ListOptions{Limit: 1}).Do(ctx).Into(list))
	return list.ResourceVersion
}

// measure returns the duration of work, and what it cost this process and the server's.
func measure(work func()) figures {
	goruntime.GC()
	processes := map[string][]string{"client": {"self"}}
	if pids := strings.Fields(*serverPIDs); len(pids) > 0 {
		processes["server"] = pids
	}
	result := figures{}
	cpuBefore := map[string]float64{}
	for name, pids := range processes {
		// This resets VmHWM; see proc_pid_clear_refs(5).
		check(os.WriteFile("/proc/"+pids[0]+"/clear_refs", []byte("5"), 0))
		result[name+"_before_mib"] = peakMiB(pids[0])
		cpuBefore[name] = cpuSeconds(pids)
	}

	start := time.Now()
	work()
	result["elapsed_s"] = time.Since(start).Seconds()

	for name, pids := range processes {
		result[name+"_peak_mib"] = peakMiB(pids[0])
		result[name+"_cpu_s"] = cpuSeconds(pids) - cpuBefore[name]
	}
	return result
}

func peakMiB(pid string) float64 {
	fields := strings.Fields(string(must(os.ReadFile("/proc/" + pid + "/status"))))
	return must(strconv.ParseFloat(fields[slices.Index(fields, "VmHWM:")+1], 64)) / 1024
}

// cpuSeconds returns the sum of the user and system times of processes.
func cpuSeconds(pids []string) float64 {
	ticks := 0
	for _, pid := range pids {
		stat := string(must(os.ReadFile("/proc/" + pid + "/stat")))
		afterName := strings.Fields(stat[strings.LastIndex(stat, ")")+1:])
		ticks += must(strconv.Atoi(afterName[11])) + must(strconv.Atoi(afterName[12]))
	}
	return float64(ticks) / ticksPerSecond
}
