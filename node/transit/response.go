package transit

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
)

// response is an HTTP response. Its data, auth and warnings go into Vault's standard JSON envelope.
type response struct {
	status     int // the HTTP status; 0 means 200
	data       any
	auth       any
	warnings   []string
	body       any // if not nil, replaces the envelope
	retryAfter int // the Retry-After header in seconds; 0 omits it
}

// writeBody writes resp.body if it is set, and otherwise the envelope. Clients expect even its unused fields.
func (resp *response) writeBody(w *jsonWriter) {
	if resp.body != nil {
		w.value(resp.body)
		return
	}
	w.WriteString(`{"request_id":"","lease_id":"","renewable":false,"lease_duration":0,"data":`)
	w.value(resp.data)
	w.WriteString(`,"wrap_info":null,"warnings":`)
	if resp.warnings == nil {
		w.value(nil)
	} else {
		w.value(resp.warnings)
	}
	w.WriteString(`,"auth":`)
	w.value(resp.auth)
	w.WriteByte('}')
}

// write sends the response. Status 204 becomes 200 if there are warnings, because those require a body.
func (resp *response) write(w http.ResponseWriter) {
	status := resp.status
	if status == 0 || (status == http.StatusNoContent && len(resp.warnings) > 0) {
		status = http.StatusOK
	}
	w.Header().Set("Cache-Control", "no-store")
	if resp.retryAfter > 0 {
		w.Header().Set("Retry-After", strconv.Itoa(resp.retryAfter))
	}
	if status == http.StatusNoContent {
		w.WriteHeader(status)
		return
	}

	body := jsonWriter{Buffer: buffers.Get().(*bytes.Buffer)}
	defer releaseBuffer(body.Buffer)
	resp.writeBody(&body)
	if body.err != nil {
		errorResponse(errors.New("internal error: cannot encode the response")).write(w)
		return
	}
	body.WriteByte('\n')
	w.Header().Set("Content-Length", strconv.Itoa(body.Len())) // avoids chunked encoding of long responses
	w.Header().Set("Content-Type", "application/json")         // the hvac client parses errors only with this type
	w.WriteHeader(status)
	w.Write(body.Bytes()) // an error means that the client has disconnected
}

// refusal is an error with an HTTP status.
type refusal struct {
	status int
	text   string

	affectsAllItems bool // the error has status 400, but applies to every item of a batch
	notFound        bool // the key or version does not exist
	unapproved      bool // the key's approval rule is not satisfied
	fromCustodian   bool // the error came from a call to the cluster rather than from this package

	reason     string // the category for logs and metrics; if empty, it is derived from the status
	field      string // the name of the refused field or header, if any
	retryAfter int    // the Retry-After header in seconds
}

func (r *refusal) Error() string { return r.text }

// isSystemic reports whether the cause lies with the key, the client or the cluster, rather than with the input. The
// statuses 400 and 413 blame the input. The exception is a 400 from keyError, which sets affectsAllItems: a request
// can carry a batch of inputs (items) for one key, and a problem with that key affects them all.
func (r *refusal) isSystemic() bool {
	return r.affectsAllItems || (r.status != http.StatusBadRequest && r.status != http.StatusRequestEntityTooLarge)
}

func refuse(status int, format string, args ...any) *refusal {
	return &refusal{status: status, text: fmt.Sprintf(format, args...)}
}

// invalid returns a refusal with status 400.
func invalid(format string, args ...any) error {
	return refuse(http.StatusBadRequest, format, args...)
}

// errEmptyNotFound is a 404 without a message, which Vault clients treat as an empty result rather than as an error.
var errEmptyNotFound = &refusal{status: http.StatusNotFound}

// refusalOf returns the refusal in err's chain. If there is none, it returns a new one with status 500.
func refusalOf(err error) *refusal {
	if r, ok := errors.AsType[*refusal](err); ok {
		return r
	}
	return refuse(http.StatusInternalServerError, "%v", err)
}

// withIgnoredFields appends the warnings about ignored fields to an error with status 400. A misspelt field may have
// caused the error, and clients do not display warnings that accompany an error.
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
