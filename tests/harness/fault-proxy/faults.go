package main

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// The point at which a request loses its connection.
type cut int

const (
	noCut cut = iota
	cutInRequest
	cutBeforeResponse
	cutInResponse
	// The proxy stays silent until the client disconnects.
	stall
)

// A plan is what happens to one request.
type plan struct {
	delay   time.Duration
	rate    int
	cut     cut
	refusal *refusal

	signUpload bool
}

type faults struct {
	delay, completionDelay                  time.Duration
	unavailableUntil                        time.Time
	rate, cutEvery, stalls, lostCompletions int
	downloadLimit                           int
	objectLock, noBulkDelete, noChecksums   bool
	signedUploads                           bool
	deniedMethod, archivedPath              string
	forgottenUpload                         string
	// The paths that were written since archivedPath was set.
	rewritten map[string]bool
	requests  int
}

// set changes one fault. The value 0, or an empty text, ends it.
func (f *faults) set(name, value string) (err error) {
	switch name {
	case "delay": // of each request, such as 30ms
		f.delay, err = time.ParseDuration(value)
	case "unavailable": // answers 503 SlowDown for this long from now
		var duration time.Duration
		duration, err = time.ParseDuration(value)
		f.unavailableUntil = time.Now().Add(duration)
	case "cut": // the connection of every Nth request, at each of three points in turn
		f.cutEvery, err = strconv.Atoi(value)
	case "stall": // never answers the next N requests
		f.stalls, err = strconv.Atoi(value)
	case "download_limit": // nor any request once this many bytes have been downloaded
		f.downloadLimit, err = strconv.Atoi(value)
	case "rate": // of each body, in bytes per second
		f.rate, err = strconv.Atoi(value)
	case "completion_delay": // of the completion of a multipart upload
		f.completionDelay, err = time.ParseDuration(value)
	case "lose_completions": // drops the response to the next N, and forgets their uploads
		f.lostCompletions, err = strconv.Atoi(value)
	case "object_lock": // rejects uploads without a checksum
		f.objectLock, err = strconv.ParseBool(value)
	case "no_checksums": // rejects uploads with one
		f.noChecksums, err = strconv.ParseBool(value)
	case "no_bulk_delete":
		f.noBulkDelete, err = strconv.ParseBool(value)
	case "signed_uploads": // presents uploads as fake-gcs-server needs them
		f.signedUploads, err = strconv.ParseBool(value)
	case "deny": // answers 403 to this HTTP method
		f.deniedMethod = value
	case "archive": // moves the present objects whose paths contain this text to Glacier
		f.archivedPath, f.rewritten = value, map[string]bool{}
	default:
		err = fmt.Errorf("unknown fault %q", name)
	}
	return err
}

func (f *faults) plan(r *http.Request, downloadedBytes int64) plan {
	plan := plan{delay: f.delay, rate: f.rate, refusal: f.refusal(r)}
	plan.signUpload = f.signedUploads && r.Method == http.MethodPut
	f.requests++
	if isCompletion(r) {
		plan.delay += f.completionDelay
	}
	switch {
	case f.downloadLimit > 0 && downloadedBytes >= int64(f.downloadLimit):
		plan.cut = stall
	case f.stalls > 0:
		f.stalls--
		plan.cut = stall
	case f.lostCompletions > 0 && isCompletion(r) && plan.refusal == nil:
		f.lostCompletions--
		f.forgottenUpload = r.URL.Query().Get("uploadId")
		plan.cut = cutBeforeResponse
	case f.cutEvery > 0 && f.requests%f.cutEvery == 0:
		plan.cut = cutInRequest + cut(f.requests/f.cutEvery%3)
	}
	return plan
}

func (f *faults) refusal(r *http.Request) *refusal {
	isUpload := r.Method == http.MethodPut
	isArchived := f.archivedPath != "" && strings.Contains(r.URL.Path, f.archivedPath) &&
		!f.rewritten[r.URL.Path]
	switch {
	case time.Now().Before(f.unavailableUntil):
		return &refusal{503, "SlowDown", "Please reduce your request rate."}
	case r.Method == f.deniedMethod:
		return &refusal{403, "AccessDenied", "Access Denied"}
	case f.objectLock && isUpload && !hasChecksum(r) && r.Header.Get("Content-MD5") == "":
		return &refusal{400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header " +
			"is required for Put Object requests with Object Lock parameters"}
	case f.noChecksums && hasChecksum(r):
		return &refusal{400, "InvalidArgument", "Unsupported header 'x-amz-checksum-sha256'"}
	case f.noBulkDelete && r.URL.Query().Has("delete"):
		return &refusal{501, "NotImplemented", "POST ?delete is not implemented"}
	case isArchived && r.Method == http.MethodGet:
		return &refusal{403, "InvalidObjectState", "The operation is not valid for the " +
			"object's storage class"}
	case isCompletion(r) && r.URL.Query().Get("uploadId") == f.forgottenUpload:
		return &refusal{404, "NoSuchUpload", "The specified upload does not exist."}
	}
	return nil
}

func (f *faults) observeSuccess(r *http.Request) {
	isWrite := isCompletion(r) || r.Method == http.MethodPut && !r.URL.Query().Has("uploadId")
	if isWrite && f.rewritten != nil {
		f.rewritten[r.URL.Path] = true
	}
}

func isCompletion(r *http.Request) bool {
	return r.Method == http.MethodPost && r.URL.Query().Has("uploadId")
}

func hasChecksum(r *http.Request) bool {
	for name := range r.Header {
		if strings.HasPrefix(name, "X-Amz-Checksum-") {
			return true
		}
	}
	return false
}
