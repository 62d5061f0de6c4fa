package agentcmd

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

const (
	// flushInterval is how often the request counts are logged, with one line for each requestKind.
	flushInterval = 10 * time.Second
	// maxRequestKinds limits the kinds that are counted separately in one interval. The rest share a single line.
	maxRequestKinds = 1000
)

// outcomeNotFound is the outcome of looking up a key that does not exist. It is not logged as a warning, because many
// programs look for a key before they create it.
const outcomeNotFound = "not there"

// A requestLog aggregates programs' requests for the agent's log and for Prometheus. It is safe for concurrent use.
type requestLog struct {
	logger  *slog.Logger
	total   *prometheus.CounterVec
	latency *prometheus.HistogramVec
	refused *prometheus.CounterVec
	recent  atomic.Pointer[series] // saves a lookup for each item of a batch

	mu     sync.Mutex
	counts map[requestKind]requestStats
}

// A series holds the metrics for one combination of protocol, operation and outcome.
type series struct {
	labels  [3]string
	total   prometheus.Counter
	latency prometheus.Observer
}

// A requestKind identifies the requests that are summarised in one log line.
type requestKind struct {
	custodian.Program
	operation, key, outcome string
}

type requestStats struct {
	times   int
	slowest time.Duration
}

func newRequestLog(w io.Writer, level slog.Level) *requestLog {
	labels := []string{"protocol", "operation", "outcome"}
	return &requestLog{
		logger: slog.New(service.NewTextHandler(service.NewLog(w), slog.HandlerOptions{Level: level})),
		counts: map[requestKind]requestStats{},
		total: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "keycustodian_agent_uses_total",
			Help: "Number of requests from programs to the agent, by protocol, operation and outcome.",
		}, labels),
		latency: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "keycustodian_agent_use_seconds", Help: "Time that the cluster took to handle the agent's requests.",
			Buckets: prometheus.ExponentialBuckets(0.001, 2, 14),
		}, labels[:2]), // without the outcome
		refused: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "keycustodian_agent_transit_refusals_total",
			Help: "Transit requests that the agent itself refused, by HTTP status and reason.",
		}, []string{"status", "reason"}),
	}
}

// metricsHandler returns the handler for Prometheus.
func (l *requestLog) metricsHandler() http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(l.total, l.latency, l.refused)
	registry.MustRegister(collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
		collectors.NewGoCollector())
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	return mux
}

// add records a request. The next flush writes it to the log.
func (l *requestLog) add(u custodian.Use) {
	outcome, label := "done", "done"
	if u.Err != nil {
		// SSH and PKCS #11 cannot pass a text to the program, so the user sees the advice only in the log.
		outcome, label = api.OneLine(api.Plain(hints.ExplainResponse(u.Err))), "failed"
		if u.Operation == "show" && errors.Is(u.Err, &api.Error{Code: api.CodeNotFound}) {
			outcome = outcomeNotFound
		}
	}
	s, labels := l.recent.Load(), [3]string{u.Protocol, u.Operation, label}
	if s == nil || s.labels != labels {
		s = &series{labels: labels}
		s.total = l.total.WithLabelValues(s.labels[:]...)
		s.latency = l.latency.WithLabelValues(s.labels[:2]...)
		l.recent.Store(s)
	}
	s.total.Inc()
	s.latency.Observe(u.Took.Seconds())
	l.count(requestKind{u.Program, u.Operation, u.Key, outcome}, u.Took)
}

// addRefusal counts a Transit request that the agent itself has refused.
func (l *requestLog) addRefusal(r *http.Request, refusal transit.Refusal) {
	status := strconv.Itoa(refusal.Status)
	l.refused.WithLabelValues(status, refusal.Reason).Inc()
	outcome := strings.TrimSpace("refused with status " + status + ", reason: " + refusal.Reason + " " + refusal.Field)
	l.count(requestKind{Program: custodian.ProgramOf(r.Context()), operation: "request", outcome: outcome}, 0)
}

func (l *requestLog) count(kind requestKind, latency time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	count, known := l.counts[kind]
	if !known && len(l.counts) >= maxRequestKinds {
		kind = requestKind{operation: "others", outcome: "too many kinds of request to log separately"}
		count = l.counts[kind]
	}
	count.times++
	count.slowest = max(count.slowest, latency)
	l.counts[kind] = count
}

func (l *requestLog) flushLoop(ctx context.Context) {
	ticker := time.NewTicker(flushInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			l.flush()
		}
	}
}

// flush logs the accumulated counts and resets them.
func (l *requestLog) flush() {
	l.mu.Lock()
	counts := l.counts
	l.counts = map[requestKind]requestStats{}
	l.mu.Unlock()

	for kind, count := range counts {
		level := slog.LevelInfo
		if kind.outcome != "done" && kind.outcome != outcomeNotFound {
			level = slog.LevelWarn
		}
		l.logger.With(programAttrs(kind.Program)...).Log(context.Background(), level, "requests",
			"protocol", kind.Protocol, "operation", kind.operation, "key", kind.key, "outcome", kind.outcome,
			"times", count.times, "slowest", count.slowest.Round(time.Microsecond))
	}
}

// programAttrs returns the log attributes that identify a program. An ID that the kernel did not report is 0 in p,
// and is logged as "unknown". That applies to both IDs of a TCP peer, and to the PID of a peer in another PID
// namespace. UID 0 is therefore taken to mean root only if the PID is known.
func programAttrs(p custodian.Program) []any {
	const unknown = "unknown"
	var pid, uid any = p.PID, p.UID
	if p.PID == 0 {
		pid = unknown
		if p.UID == 0 {
			uid = unknown
		}
	}
	return []any{"program", cmp.Or(p.Name, unknown), "pid", pid, "uid", uid}
}
