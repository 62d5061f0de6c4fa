package vault

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
)

// response is what a client gets.
type response struct {
	status     int // 0 is 200
	data       any
	auth       any
	warnings   []string
	body       any // if set, the whole body, without an envelope
	retryAfter int // in seconds
}

// writeBody writes the body, which for most answers is an envelope. Clients expect all of its fields.
func (a *response) writeBody(w *jsonWriter) {
	if a.body != nil {
		w.value(a.body)
		return
	}
	w.WriteString(`{"request_id":"","lease_id":"","renewable":false,"lease_duration":0,"data":`)
	w.value(a.data)
	if w.WriteString(`,"wrap_info":null,"warnings":`); a.warnings == nil {
		w.value(nil)
	} else {
		w.value(a.warnings)
	}
	w.WriteString(`,"auth":`)
	w.value(a.auth)
	w.WriteByte('}')
}

func (a *response) write(w http.ResponseWriter) {
	status := a.status
	if status == 0 || status == http.StatusNoContent && len(a.warnings) > 0 {
		status = http.StatusOK
	}
	w.Header().Set("Cache-Control", "no-store")
	if a.retryAfter > 0 {
		w.Header().Set("Retry-After", strconv.Itoa(a.retryAfter))
	}
	if status == http.StatusNoContent {
		w.WriteHeader(status)
		return
	}
	body := jsonWriter{Buffer: buffers.Get().(*bytes.Buffer)}
	defer releaseBuffer(body.Buffer)
	if a.writeBody(&body); body.err != nil {
		errorResponse(errors.New("the answer cannot be written")).write(w)
		return
	}
	body.WriteByte('\n')
	w.Header().Set("Content-Length", strconv.Itoa(body.Len())) // otherwise a long answer is sent in chunks
	w.Header().Set("Content-Type", "application/json")         // hvac reads errors only with exactly this type
	w.WriteHeader(status)
	w.Write(body.Bytes()) // the client has gone if this fails
}

// refusal is an error with its HTTP status. Without a text it means that there is nothing to
// return, which clients do not treat as an error.
type refusal struct {
	status int
	text   string
	// affectsAllItems is set where the error applies to every item of a batch, missing where the key or
	// the version does not exist, and unapproved where a rule demands approvals.
	affectsAllItems, missing, unapproved bool

	fromCustodian bool   // the custodian has refused, and not the handler
	reason, field string // see Refusal; without a reason, it follows from the status
	retryAfter    int    // in seconds
}

func (r *refusal) Error() string { return r.text }

// isGeneral reports whether the cause is the key, the client or the custodians, and not what was sent.
func (r *refusal) isGeneral() bool {
	return r.affectsAllItems || r.status != http.StatusBadRequest && r.status != http.StatusRequestEntityTooLarge
}

func refuse(status int, format string, args ...any) *refusal {
	return &refusal{status: status, text: fmt.Sprintf(format, args...)}
}

func invalid(format string, args ...any) error {
	return refuse(http.StatusBadRequest, format, args...)
}

var errEmptyNotFound = &refusal{status: http.StatusNotFound}

func refusalOf(err error) *refusal {
	if r, ok := errors.AsType[*refusal](err); ok {
		return r
	}
	return refuse(http.StatusInternalServerError, "%v", err)
}

// withIgnoredFields adds the warnings about ignored fields to an error in the request, which a misspelt field may
// have caused. Clients show no warnings beside an error.
func withIgnoredFields(err error, warnings []string) error {
	if r := *refusalOf(err); len(warnings) > 0 && r.status == http.StatusBadRequest {
		r.text += " (" + strings.Join(warnings, "; ") + ")"
		return &r
	}
	return err
}

func errorResponse(err error) *response {
	r := refusalOf(err)
	texts := []string{}
	if r.text != "" {
		texts = append(texts, r.text)
	}
	return &response{status: r.status, retryAfter: r.retryAfter, body: map[string]any{"errors": texts}}
}
