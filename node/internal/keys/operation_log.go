package keys

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// summaryInterval is how often a summary of the operations is written to the node's logger.
	summaryInterval = 10 * time.Second
	// operationLogShards is the number of independently locked tables. An operation is counted in a
	// random one, so that concurrent operations rarely contend, even if they all use the same key.
	operationLogShards = 16
	// maxSuccessRows and maxFailureRows bound the size of a summary. Failures have a separate, lower
	// limit because anybody can cause them, by requesting keys that do not exist. That must neither
	// flood the log nor displace the rows of successful operations.
	maxSuccessRows, maxFailureRows = 1000, 100
)

// An operationLog counts key operations by caller, key and outcome, and periodically writes the counts
// to the node's logger. Operations are too frequent to be recorded through Raft. The log contains
// names, but never an input or an output. It is safe for concurrent use.
type operationLog struct {
	node      *local.Node
	errorCode func(error) api.Code // maps an error to the code that API callers see
	shards    [operationLogShards]operationLogShard
}

// An operationLogShard holds some of the counts since the last summary.
type operationLogShard struct {
	mu     sync.Mutex
	closed bool // the final summary has been written, so further operations are written immediately
	table  summaryTable
	_      [64]byte // keeps the next shard's mutex out of this cache line
}

// A summaryRow identifies one line of a summary. Operations with equal rows are counted together.
type summaryRow struct {
	// overflow marks the row that collects the operations that did not fit in the table. Such a row
	// has no other field set, apart from errorCode.
	overflow    bool
	callerKind  local.CallerKind
	fingerprint dkek.Fingerprint // the caller's
	callerName  string
	forwardedBy string // the member that forwarded the operation on the caller's behalf, if any
	key         string // empty if no key is involved or known
	version     uint64 // 0 if unknown
	verb        fsm.Verbs
	errorCode   api.Code // empty for success
}

// A summaryCount is the number of operations in a row of a summary, and the period that they span.
type summaryCount struct {
	count                   uint64
	firstMillis, lastMillis int64 // Unix milliseconds by the node's clock
}

// A summaryTable holds the counts of a bounded number of rows. The zero value is an empty table.
type summaryTable struct {
	rows        map[summaryRow]summaryCount
	failureRows int // how many of the rows have an errorCode
}

// add adds delta to the count of row. If row is new and the table is full, delta is added
// to the overflow row for successes or to that for failures.
func (t *summaryTable) add(row summaryRow, delta summaryCount) {
	if t.rows == nil {
		t.rows = make(map[summaryRow]summaryCount)
	}
	total, exists := t.rows[row]
	failed := row.errorCode != ""
	if !exists && t.isFull(failed) {
		row = summaryRow{overflow: true}
		if failed {
			row.errorCode = codeSeveralErrors
		}
		total, exists = t.rows[row]
	}

	if !exists {
		total.firstMillis = delta.firstMillis
		if failed {
			t.failureRows++
		}
	}
	total.count += delta.count
	total.firstMillis = min(total.firstMillis, delta.firstMillis)
	total.lastMillis = max(total.lastMillis, delta.lastMillis)
	t.rows[row] = total
}

// isFull reports whether the table has reached its limit for rows of failed or of successful operations.
func (t *summaryTable) isFull(failed bool) bool {
	if failed {
		return t.failureRows >= maxFailureRows
	}
	return len(t.rows)-t.failureRows >= maxSuccessRows
}

// codeSeveralErrors is the error code of the overflow row for failures, whose causes may differ.
const codeSeveralErrors api.Code = "several"

// Record counts one operation whose outcome this node decided. forwardedBy is the member that
// forwarded the operation, or nil. opErr is nil if the operation succeeded.
func (l *operationLog) Record(ctx context.Context, caller local.Caller, forwardedBy *fsm.Member, key string,
	version uint64, verb fsm.Verbs, opErr error) {
	l.add(ctx, l.newRow(caller, forwardedBy, key, version, verb, opErr), 1)
}

// newRow returns the row in which an operation is counted. See [operationLog.Record].
func (l *operationLog) newRow(caller local.Caller, forwardedBy *fsm.Member, key string,
	version uint64, verb fsm.Verbs, opErr error) summaryRow {
	row := summaryRow{
		callerKind:  caller.Kind,
		fingerprint: caller.Fingerprint,
		callerName:  caller.Name,
		key:         key,
		version:     version,
		verb:        verb,
	}
	// A member that forwards an operation of its own is already named as the caller.
	if forwardedBy != nil && forwardedBy.Fingerprint != caller.Fingerprint {
		row.forwardedBy = forwardedBy.Name
	}
	if opErr != nil {
		row.errorCode = l.errorCode(opErr)
		if key != "" && fsm.ValidateKeyName(key) != nil {
			row.key, row.version = "(not a name)", 0 // do not log arbitrary text from the caller
		}
	}
	return row
}

// add counts the given number of operations in row. It does nothing if the logger would discard the
// summary. At debug level, it also logs each operation immediately.
func (l *operationLog) add(ctx context.Context, row summaryRow, count int) {
	logger := l.node.Logger()
	if !logger.Enabled(ctx, slog.LevelInfo) {
		return
	}
	now := l.node.Now().UnixMilli()
	if logger.Enabled(ctx, slog.LevelDebug) {
		for range count {
			logger.LogAttrs(ctx, slog.LevelDebug, "key use", row.logAttrs()...)
		}
	}

	delta := summaryCount{count: uint64(count), firstMillis: now, lastMillis: now}
	shard := &l.shards[rand.Uint32N(operationLogShards)]
	shard.mu.Lock()
	closed := shard.closed
	if !closed {
		shard.table.add(row, delta)
	}
	shard.mu.Unlock()
	if closed {
		l.writeRow(row, delta)
	}
}

// flushLoop writes a summary and then calls afterFlush, every [summaryInterval] until ctx is done.
func (l *operationLog) flushLoop(ctx context.Context, afterFlush func()) {
	ticker := time.NewTicker(summaryInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			l.Flush(false) // not the final summary
			afterFlush()
		}
	}
}

// Flush writes the counts since the last summary and resets them. It writes one line for each row, in
// order of first occurrence. If final is true, as at shutdown, any later operations are written
// immediately instead of being counted.
func (l *operationLog) Flush(final bool) {
	var merged summaryTable
	for i := range l.shards {
		shard := &l.shards[i]
		shard.mu.Lock()
		table := shard.table
		shard.table = summaryTable{}
		shard.closed = shard.closed || final
		shard.mu.Unlock()
		for row, count := range table.rows {
			merged.add(row, count)
		}
	}

	rows := make([]summaryRow, 0, len(merged.rows))
	for row := range merged.rows {
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(a, b summaryRow) int {
		return int(merged.rows[a].firstMillis - merged.rows[b].firstMillis)
	})
	for _, row := range rows {
		l.writeRow(row, merged.rows[row])
	}
}

// writeRow logs one line of a summary.
func (l *operationLog) writeRow(row summaryRow, c summaryCount) {
	attrs := append(row.logAttrs(),
		slog.Uint64("count", c.count),
		slog.Time("first", time.UnixMilli(c.firstMillis).UTC()),
		slog.Time("last", time.UnixMilli(c.lastMillis).UTC()))
	l.node.Logger().LogAttrs(context.Background(), slog.LevelInfo, "key uses", attrs...)
}

// logAttrs returns the attributes with which the row is logged.
func (r summaryRow) logAttrs() []slog.Attr {
	outcome := string(r.errorCode)
	if r.errorCode == "" {
		outcome = "ok"
	}
	if r.overflow {
		return []slog.Attr{slog.String("caller", "others"), slog.String("outcome", outcome)}
	}

	attrs := []slog.Attr{slog.String("caller", r.callerKind.String())}
	if r.callerName != "" && r.callerKind != local.CallerSocket {
		attrs = append(attrs, slog.String("name", r.callerName))
	}
	if r.fingerprint != (dkek.Fingerprint{}) {
		attrs = append(attrs, slog.String("fingerprint", r.fingerprint.String()))
	}
	if r.forwardedBy != "" {
		attrs = append(attrs, slog.String("via", r.forwardedBy))
	}
	if key := r.key; key != "" {
		if r.version != 0 {
			key = FormatVersionRef(key, uint32(r.version))
		}
		attrs = append(attrs, slog.String("key", key))
	}
	return append(attrs, slog.String("verb", r.verb.String()), slog.String("outcome", outcome))
}

// isFinalResponse reports whether this node's response to a forwarded operation decides the outcome: it
// is a success, or a refusal that any other node would repeat. Only then does this node count the
// operation. After other errors the forwarding member may try another node, which would count it again.
//
// One refusal is counted although the member may try another node: [errNotForwardable], which matches
// [local.ErrForbidden]. It means that this node accepts only direct requests for the key, because it cannot
// verify the caller that a member names. A member that forges a caller might otherwise leave no trace.
func isFinalResponse(resp ForwardResponse, err error) bool {
	if resp.InputError != "" {
		return resp.InputError != inputErrorTooLarge // another kind of device may accept a large input
	}
	var stateErr *fsm.Error // a refusal based on the replicated state, such as a disabled key
	return err == nil || errors.As(err, &stateErr) || errors.Is(err, local.ErrForbidden)
}
