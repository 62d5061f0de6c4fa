package vault

import (
	"log/slog"
	"net/http"
	"sync"
	"time"
)

// logPause is the least time between two lines, since clients repeat a request that got status 500.
const logPause = 10 * time.Second

// failureLog logs the answers with status 500, which the agent's owner has to mend.
type failureLog struct {
	to *slog.Logger

	mu   sync.Mutex
	last time.Time
}

func (l *failureLog) add(r *refusal) {
	if l.to == nil || r.status != http.StatusInternalServerError {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.last) >= logPause {
		l.last = time.Now()
		l.to.Error("requests fail with status 500", "protocol", "vault", "error", r.text)
	}
}
