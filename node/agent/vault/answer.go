package vault

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
)

// answer is what a client gets.
type answer struct {
	status   int // 0 is 200
	data     any
	auth     any
	warnings []string
	body     any // if set, the whole body, without an envelope
}

// envelope is the body of most answers. Clients expect all of its fields.
type envelope struct {
	RequestID     string   `json:"request_id"`
	LeaseID       string   `json:"lease_id"`
	Renewable     bool     `json:"renewable"`
	LeaseDuration int      `json:"lease_duration"`
	Data          any      `json:"data"`
	WrapInfo      any      `json:"wrap_info"`
	Warnings      []string `json:"warnings"`
	Auth          any      `json:"auth"`
}

func (a *answer) write(w http.ResponseWriter) {
	status, body := a.status, a.body
	if status == 0 || status == http.StatusNoContent && len(a.warnings) > 0 {
		status = http.StatusOK
	}
	if body == nil {
		body = envelope{Data: a.data, Warnings: a.warnings, Auth: a.auth}
	}
	w.Header().Set("Cache-Control", "no-store")
	if status == http.StatusNoContent {
		w.WriteHeader(status)
		return
	}
	content, err := json.Marshal(body)
	if err != nil {
		status, content = http.StatusInternalServerError, []byte(`{"errors":["the answer cannot be written"]}`)
	}
	w.Header().Set("Content-Type", "application/json") // hvac reads errors only with exactly this type
	w.WriteHeader(status)
	w.Write(append(content, '\n')) // the client has gone if this fails
}

// refusal is an error with its HTTP status. Without a text it means that there is nothing to
// return, which clients do not treat as an error.
type refusal struct {
	status int
	text   string
	// ofKey is set where the error applies to every item of a batch, missing where the key or
	// the version does not exist, and unapproved where a rule demands approvals.
	ofKey, missing, unapproved bool
}

func (r *refusal) Error() string { return r.text }

// general reports whether the cause is the key, the client or the custodians, and not what was sent.
func (r *refusal) general() bool {
	return r.ofKey || r.status != http.StatusBadRequest && r.status != http.StatusRequestEntityTooLarge
}

func refuse(status int, format string, args ...any) *refusal {
	return &refusal{status: status, text: fmt.Sprintf(format, args...)}
}

func invalid(format string, args ...any) error {
	return refuse(http.StatusBadRequest, format, args...)
}

var errNothing = &refusal{status: http.StatusNotFound}

func refusalOf(err error) *refusal {
	r := refuse(http.StatusInternalServerError, "%v", err)
	errors.As(err, &r)
	return r
}

// withIgnored adds the warnings about ignored fields to an error in the request, which a misspelt field may
// have caused. Clients show no warnings beside an error.
func withIgnored(err error, warnings []string) error {
	if r := refusalOf(err); len(warnings) > 0 && r.status == http.StatusBadRequest {
		return invalid("%s (%s)", r.text, strings.Join(warnings, "; "))
	}
	return err
}

func refused(err error) *answer {
	r := refusalOf(err)
	texts := []string{}
	if r.text != "" {
		texts = append(texts, r.text)
	}
	return &answer{status: r.status, body: map[string]any{"errors": texts}}
}
