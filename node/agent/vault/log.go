package vault

import (
	"cmp"
	"log/slog"
	"net/http"
	"sync"
	"time"
)

// Refusal describes a refused request for a log or a metric. It has no text from the request, so there are only so
// many different ones.
type Refusal struct {
	Status int    // of HTTP
	Reason string // token, login, right, path, method, size, field, request or failure
	Field  string // the name of the field or header, with the reason field
	Client string // [Identity.Client], if a [Host] has accepted the token
}

const reasonToken, reasonLogin, reasonField = "token", "login", "field"

// defaultReasons has the reason of a refusal that names none.
var defaultReasons = map[int]string{
	http.StatusBadRequest: "request", http.StatusForbidden: "right", http.StatusNotFound: "path",
	http.StatusMethodNotAllowed: "method", http.StatusRequestEntityTooLarge: "size",
}

func (r *refusal) withReason(reason string) *refusal { r.reason = reason; return r }

// report describes a refusal, and says whether it is the handler's own. An empty list or a missing key is none.
func (r *refusal) report(client string) (summary Refusal, own bool) {
	summary = Refusal{r.status, cmp.Or(r.reason, defaultReasons[r.status], "failure"), r.field, client}
	return summary, !r.fromCustodian && r != errEmptyNotFound
}

// minLogInterval is the least time between two lines, since clients repeat a request that got status 500.
const minLogInterval = 10 * time.Second

// failureLog logs the answers with status 500, which the agent's owner has to mend.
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
		l.logger.Error("requests fail with status 500", "protocol", "vault", "error", r.text)
	}
}
