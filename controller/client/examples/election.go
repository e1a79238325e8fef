// Leader election on Go's standard library, for Linux. docs/guides/any-language.md explains each step.
//
//	go build election.go && HOLDFAST_CONTROLLER=http://127.0.0.1:7101 ./election leader 10.0.0.1:8080
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

// work is the leader's job. It must return when ctx ends.
func work(ctx context.Context, token int64) {
	fmt.Println("leading with token", token)
	<-ctx.Done()
	fmt.Println("stopped")
}

type reply struct{ Token, Renew_in_ms, Soft_in_ms, Hard_in_ms, sent, status int64 }

var urls = strings.Split(os.Getenv("HOLDFAST_CONTROLLER"), ",")
var headers = http.Header{"Content-Type": {"application/json"}, "X-Holdfast-Managed": {"true"},
	"Authorization": {"Bearer " + os.Getenv("HOLDFAST_TOKEN")}}
var lease atomic.Pointer[reply]

// now returns milliseconds of CLOCK_BOOTTIME (7). Go's own clock stops while the machine is suspended.
func now() int64 {
	var t syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, 7, uintptr(unsafe.Pointer(&t)), 0)
	return t.Nano() / 1e6
}

// call sends one request. Unless the cluster decides it, the status is 0 and the next call goes to the next URL.
func call(route string, timeout time.Duration, body map[string]any) reply {
	data, _ := json.Marshal(body)
	request, err := http.NewRequest("POST", urls[0]+"/ctrl/key/"+route, bytes.NewReader(data))
	if err != nil {
		log.Fatal(err)
	}
	request.Header = headers.Clone()
	r, text := reply{sent: now()}, new(bytes.Buffer)
	response, err := (&http.Client{Timeout: timeout}).Do(request)
	if err == nil {
		defer response.Body.Close()
		text.ReadFrom(response.Body) // A truncated body is not JSON.
		cluster, status := response.Header.Get("X-Holdfast-Cluster"), int64(response.StatusCode)
		if cluster != "" && (status == 200 || status == 409 || status == 410) && json.Unmarshal(text.Bytes(), &r) == nil {
			headers.Set("X-Holdfast-Cluster", cluster)
			r.status = status
			return r
		}
		err = fmt.Errorf("%s: %s %s", request.URL, response.Status, text)
	}
	log.Print(err)
	urls = append(urls[1:], urls[0])
	time.Sleep(100 * time.Millisecond)
	return reply{}
}

// watchdog stops the work at the soft deadline, and ends the process a second before the hard one.
func watchdog(stop func()) {
	for l := lease.Load(); now() < l.sent+l.Hard_in_ms-1000; l = lease.Load() {
		if now() >= l.sent+l.Soft_in_ms {
			stop()
		}
		time.Sleep(20 * time.Millisecond)
	}
	time.AfterFunc(100*time.Millisecond, func() { os.Exit(1) }) // A full pipe must not delay the exit.
	log.Fatal("ending the process, because the key is lost")
}

func main() {
	claim := make([]byte, 16)
	if _, err := rand.Read(claim); err != nil || len(os.Args) != 3 {
		log.Fatal("usage: election KEY ADDRESS")
	}
	headers.Set("X-Holdfast-Claim", fmt.Sprintf("%x", claim))
	request := map[string]any{"name": os.Args[1], "holder": os.Args[2], "ttl_ms": 15000, "wait_ms": 5000}
	var token int64
	for token == 0 {
		token = call("acquire", 7*time.Second, request).Token
	}
	held := map[string]any{"name": os.Args[1], "token": token}
	signalled, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	ctx, stop := context.WithCancel(signalled)
	var working sync.WaitGroup
	for ctx.Err() == nil {
		r := call("renew", 2*time.Second, held)
		if r.status > 200 {
			stop()
		} else if now() < r.sent+r.Soft_in_ms && lease.Swap(&r) == nil { // The first renewal starts the work.
			working.Add(1)
			go watchdog(stop)
			go func() { work(ctx, token); stop(); working.Done() }()
		}
		select {
		case <-ctx.Done():
		case <-time.After(time.Duration(r.sent+r.Renew_in_ms-now()) * time.Millisecond):
		}
	}
	working.Wait()
	for left := len(urls); left > 0 && call("release", 2*time.Second, held).status == 0; left-- {
	}
	if signalled.Err() == nil {
		log.Fatal("the key is lost, or the work has ended")
	}
}
