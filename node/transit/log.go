package transit

import (
	"cmp"
	"log/slog"
	"net/http"
	"sync"
	"time"
)

// Refusal describes a refused request for logs and metrics. It contains no free text from the request, so the number of
// distinct values is bounded.
type Refusal struct {
	Status int    // the HTTP status code
	Reason string // "token", "login", "right" (permission), "path", "method", "size", "field", "request" or "failure"
	Field  string // the name of the refused field or header, if Reason is "field"
	Client string // [Identity.Client], if a [Host] has accepted the token
}

const reasonToken, reasonLogin, reasonField = "token", "login", "field"

// defaultReasons maps an HTTP status to the reason that is reported for a refusal without an explicit one.
var defaultReasons = map[int]string{
	http.StatusBadRequest: "request", http.StatusForbidden: "right", http.StatusNotFound: "path",
	http.StatusMethodNotAllowed: "method", http.StatusRequestEntityTooLarge: "size",
}

func (r *refusal) withReason(reason string) *refusal { r.reason = reason; return r }

// summarise converts r to the argument of [Config.Refused] or [Host.Refused]. Those callbacks report only the handler's
// own refusals, so shouldReport is false for an error from the cluster. It is also false for errEmptyNotFound, which
// only signals an empty list or a missing key.
func (r *refusal) summarise(client string) (summary Refusal, shouldReport bool) {
	reason := cmp.Or(r.reason, defaultReasons[r.status], "failure")
	summary = Refusal{Status: r.status, Reason: reason, Field: r.field, Client: client}
	return summary, !r.fromCustodian && r != errEmptyNotFound
}

// minLogInterval is the minimum time between two log entries. Clients retry after status 500 and would flood the log.
const minLogInterval = 10 * time.Second

// failureLog is a rate-limited log of responses with status 500, whose causes the agent's owner has to fix.
type failureLog struct {
	logger *slog.Logger

	mu   sync.Mutex
	last time.Time
}

func (l *failureLog) add(r *refusal) {
	if l.logger == nil || r.status != http.StatusInternalServerError {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.last) >= minLogInterval {
		l.last = time.Now()
		l.logger.Error("requests are failing with HTTP status 500", "protocol", "vault", "error", r.text)
	}
}
