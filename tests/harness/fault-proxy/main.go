// Command fault-proxy stands in front of an object store, injects faults and counts the traffic.
//
//	fault-proxy -upstream "$AWS_ENDPOINT_URL" [-listen 127.0.0.1:0]
//
// It prints its own URL, which is the endpoint for the nodes. A request to /_proxy returns the
// counters as JSON, and its parameters set the faults that faults.go lists:
//
//	curl "$PROXY/_proxy?delay=30ms&cut=20&unavailable=60s"
//	curl "$PROXY/_proxy?reset=1"    # returns the counters, and then clears them
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"
)

const bufferBytes = 256 << 10

var buffers = sync.Pool{New: func() any { return new([bufferBytes]byte) }}

// Bytes are those of bodies, and include transfers that were cut or refused.
type counters struct {
	Requests        int64 `json:"requests"`
	UploadedBytes   int64 `json:"uploaded_bytes"`
	DownloadedBytes int64 `json:"downloaded_bytes"`
	// The requests that a fault has failed.
	Faults      int64 `json:"faults"`
	Completions int64 `json:"completions"`
	// The largest total size of the uploads that were in flight together.
	PeakUploadBytes int64 `json:"peak_upload_bytes"`
}

type proxy struct {
	upstream  *url.URL
	transport *http.Transport

	mutex       sync.Mutex
	faults      faults
	counters    counters
	uploadBytes int64
}

func main() {
	listen := flag.String("listen", "127.0.0.1:0", "the proxy's address")
	upstream := flag.String("upstream", "", "the http:// URL of the object store")
	flag.Parse()
	target, err := url.Parse(*upstream)
	if err != nil || target.Host == "" {
		log.Fatal("-upstream must be a URL such as http://127.0.0.1:8333")
	}
	listener, err := net.Listen("tcp", *listen)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("http://%s\n", listener.Addr())
	transport := &http.Transport{MaxIdleConnsPerHost: 256, DisableCompression: true}
	log.Fatal(http.Serve(listener, &proxy{upstream: target, transport: transport}))
}

func (p *proxy) locked(change func()) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	change()
}

func (p *proxy) control(w http.ResponseWriter, r *http.Request) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	before := p.counters
	for name, values := range r.URL.Query() {
		if name == "reset" {
			p.counters = counters{}
		} else if err := p.faults.set(name, values[0]); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
	}
	json.NewEncoder(w).Encode(before)
}

func (p *proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/_proxy" {
		p.control(w, r)
		return
	}
	var plan plan
	p.locked(func() {
		plan = p.faults.plan(r, p.counters.DownloadedBytes)
		p.counters.Requests++
		if plan.refusal != nil || plan.cut != noCut {
			p.counters.Faults++
		}
	})
	response := p.respond(r, plan)
	defer response.Body.Close()
	if plan.cut == cutBeforeResponse || plan.cut == cutInResponse && response.ContentLength < 2 {
		panic(http.ErrAbortHandler)
	}
	for name, values := range response.Header {
		w.Header()[name] = values
	}
	w.WriteHeader(response.StatusCode)
	body := &meter{response.Body, p, &p.counters.DownloadedBytes, plan.rate}
	if plan.cut == cutInResponse {
		io.CopyN(w, body, response.ContentLength/2)
		http.NewResponseController(w).Flush()
		panic(http.ErrAbortHandler)
	}
	if _, err := body.WriteTo(w); err != nil {
		panic(http.ErrAbortHandler)
	}
}

// respond reads the request, and returns the server's response or a refusal.
func (p *proxy) respond(r *http.Request, plan plan) *http.Response {
	size := max(r.ContentLength, 0)
	p.locked(func() {
		p.uploadBytes += size
		p.counters.PeakUploadBytes = max(p.counters.PeakUploadBytes, p.uploadBytes)
	})
	defer p.locked(func() { p.uploadBytes -= size })
	body := &meter{r.Body, p, &p.counters.UploadedBytes, plan.rate}
	time.Sleep(plan.delay)
	switch {
	case plan.cut == cutInRequest:
		io.CopyN(io.Discard, body, size/2)
		panic(http.ErrAbortHandler)
	case plan.cut == stall:
		body.WriteTo(io.Discard)
		<-r.Context().Done()
		panic(http.ErrAbortHandler)
	case plan.refusal != nil:
		body.WriteTo(io.Discard)
		return plan.refusal.response()
	}
	// The Host header stays, since the signature covers it.
	outgoing := r.Clone(r.Context())
	outgoing.URL.Scheme, outgoing.URL.Host = p.upstream.Scheme, p.upstream.Host
	outgoing.RequestURI = ""
	if r.ContentLength != 0 {
		outgoing.Body = io.NopCloser(body)
	}
	if plan.signUpload {
		outgoing.URL.RawQuery = "X-Goog-Algorithm=none"
	}
	response, err := p.transport.RoundTrip(outgoing)
	if err != nil {
		return (&refusal{http.StatusBadGateway, "BadGateway", err.Error()}).response()
	}
	if plan.signUpload {
		response.Header.Set("ETag", `"unknown"`)
	}
	if response.StatusCode == http.StatusOK {
		p.locked(func() {
			p.faults.observeSuccess(r)
			if isCompletion(r) {
				p.counters.Completions++
			}
		})
	}
	return response
}

// A refusal is an error response in the format of S3.
type refusal struct {
	status        int
	code, message string
}

func (r *refusal) response() *http.Response {
	text := fmt.Sprintf("<Error><Code>%s</Code><Message>%s</Message></Error>", r.code, r.message)
	return &http.Response{StatusCode: r.status, Body: io.NopCloser(strings.NewReader(text))}
}

// A meter counts the bytes of a body, and limits them to rate per second unless that is zero.
type meter struct {
	body    io.Reader
	proxy   *proxy
	counter *int64
	rate    int
}

func (m *meter) Read(buffer []byte) (int, error) {
	count, err := m.body.Read(buffer)
	m.proxy.locked(func() { *m.counter += int64(count) })
	if m.rate > 0 {
		time.Sleep(time.Duration(count) * time.Second / time.Duration(m.rate))
	}
	return count, err
}

// WriteTo copies through a large buffer, which saves system calls.
func (m *meter) WriteTo(w io.Writer) (int64, error) {
	buffer := buffers.Get().(*[bufferBytes]byte)
	defer buffers.Put(buffer)
	// The structs hide the methods with which io would choose its own buffer.
	return io.CopyBuffer(struct{ io.Writer }{w}, struct{ io.Reader }{m}, buffer[:])
}
