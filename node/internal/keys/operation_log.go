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
	// summaryInterval is how often uses are written to the node's log.
	summaryInterval = 10 * time.Second
	// operationLogShards is how many tables share the counting. A use takes a random one, so that many
	// simultaneous uses of one key do not wait for one lock.
	operationLogShards = 16
	// maxSuccessRows and maxFailureRows bound one summary. Failed uses have their own, fewer rows:
	// anybody can ask for names that no key has. That must neither fill the log nor push
	// successful uses into the row "others".
	maxSuccessRows, maxFailureRows = 1000, 100
)

// operationLog counts who used which key, and writes it to the node's own log: uses are
// too many for Raft. It holds names and never an input or an output.
type operationLog struct {
	node      *local.Node
	errorCode func(error) api.Code
	shards    [operationLogShards]operationLogShard
}

type operationLogShard struct {
	mu     sync.Mutex
	closed bool // there is no further summary: a use is written at once
	table  summaryTable
	_      [64]byte // puts the next shard's lock into another cache line
}

// summaryRow is one line of a summary: who did what, and how it ended.
type summaryRow struct {
	overflow    bool // rows for which there was no room
	callerKind  local.CallerKind
	fingerprint dkek.Fingerprint
	callerName  string
	forwardedBy string // the member that forwarded it
	key         string
	version     uint64 // 0 where none was found
	verb        fsm.Verbs
	errorCode   api.Code // empty: done
}

// summaryCount is how often a use was made, and when first and last, in milliseconds by the node's
// clock.
type summaryCount struct {
	count                   uint64
	firstMillis, lastMillis int64
}

// summaryTable is a bounded sum of uses.
type summaryTable struct {
	rows        map[summaryRow]summaryCount
	failureRows int // rows of failed uses
}

func (t *summaryTable) add(row summaryRow, more summaryCount) {
	if t.rows == nil {
		t.rows = make(map[summaryRow]summaryCount)
	}
	sum, known := t.rows[row]
	failed := row.errorCode != ""
	switch {
	case known:
	case failed && t.failureRows >= maxFailureRows, !failed && len(t.rows)-t.failureRows >= maxSuccessRows:
		row = summaryRow{overflow: true}
		if failed {
			row.errorCode = codeSeveralErrors
		}
		sum, known = t.rows[row]
	}
	if !known {
		sum.firstMillis = more.firstMillis
		if failed {
			t.failureRows++
		}
	}
	sum.count += more.count
	sum.firstMillis, sum.lastMillis = min(sum.firstMillis, more.firstMillis), max(sum.lastMillis, more.lastMillis)
	t.rows[row] = sum
}

// codeSeveralErrors is the outcome in the row "others" of failed uses, which may have failed for
// different reasons.
const codeSeveralErrors api.Code = "several"

// Record counts one use that ended here. via is the member that forwarded it, or nil.
func (l *operationLog) Record(ctx context.Context, caller local.Caller, via *fsm.Member, key string, version uint64, verb fsm.Verbs, err error) {
	l.add(ctx, l.newRow(caller, via, key, version, verb, err), 1)
}

func (l *operationLog) newRow(caller local.Caller, via *fsm.Member, key string, version uint64, verb fsm.Verbs, err error) summaryRow {
	row := summaryRow{callerKind: caller.Kind, fingerprint: caller.Fingerprint, callerName: caller.Name, key: key, version: version, verb: verb}
	if via != nil && via.Fingerprint != caller.Fingerprint {
		row.forwardedBy = via.Name
	}
	if err != nil {
		row.errorCode = l.errorCode(err)
		if key != "" && fsm.ValidateKeyName(key) != nil {
			row.key, row.version = "(not a name)", 0 // do not log the caller's own text
		}
	}
	return row
}

func (l *operationLog) add(ctx context.Context, row summaryRow, uses int) {
	logger := l.node.Logger()
	if !logger.Enabled(ctx, slog.LevelInfo) {
		return
	}
	now := l.node.Now().UnixMilli()
	if logger.Enabled(ctx, slog.LevelDebug) {
		for range uses {
			logger.LogAttrs(ctx, slog.LevelDebug, "key use", row.logAttrs()...)
		}
	}
	more := summaryCount{uint64(uses), now, now}
	shard := &l.shards[rand.Uint32N(operationLogShards)]
	shard.mu.Lock()
	ended := shard.closed
	if !ended {
		shard.table.add(row, more)
	}
	shard.mu.Unlock()
	if ended {
		l.writeRow(row, more)
	}
}

// flushLoop writes summaries as long as the node runs. It calls also each time.
func (l *operationLog) flushLoop(ctx context.Context, also func()) {
	ticker := time.NewTicker(summaryInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			l.Flush(false)
			also()
		}
	}
}

// Flush writes what was counted since the last time, one line for each row. If end is set,
// later uses are written one by one as they are counted.
func (l *operationLog) Flush(end bool) {
	var sum summaryTable
	for i := range l.shards {
		shard := &l.shards[i]
		shard.mu.Lock()
		part := shard.table
		shard.table, shard.closed = summaryTable{}, shard.closed || end
		shard.mu.Unlock()
		for row, count := range part.rows {
			sum.add(row, count)
		}
	}
	rows := make([]summaryRow, 0, len(sum.rows))
	for row := range sum.rows {
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(a, b summaryRow) int { return int(sum.rows[a].firstMillis - sum.rows[b].firstMillis) })
	for _, row := range rows {
		l.writeRow(row, sum.rows[row])
	}
}

func (l *operationLog) writeRow(row summaryRow, c summaryCount) {
	l.node.Logger().LogAttrs(context.Background(), slog.LevelInfo, "key uses", append(row.logAttrs(),
		slog.Uint64("count", c.count), slog.Time("first", time.UnixMilli(c.firstMillis).UTC()), slog.Time("last", time.UnixMilli(c.lastMillis).UTC()))...)
}

// logAttrs returns the row as the log shows it.
func (r summaryRow) logAttrs() []slog.Attr {
	outcome := string(r.errorCode)
	if r.errorCode == "" {
		outcome = "ok"
	}
	if r.overflow {
		return []slog.Attr{slog.String("caller", "others"), slog.String("outcome", outcome)}
	}
	all := []slog.Attr{slog.String("caller", r.callerKind.String())}
	if r.callerName != "" && r.callerKind != local.CallerSocket {
		all = append(all, slog.String("name", r.callerName))
	}
	if r.fingerprint != (dkek.Fingerprint{}) {
		all = append(all, slog.String("fingerprint", r.fingerprint.String()))
	}
	if r.forwardedBy != "" {
		all = append(all, slog.String("via", r.forwardedBy))
	}
	if key := r.key; key != "" {
		if r.version != 0 {
			key = FormatVersionRef(key, uint32(r.version))
		}
		all = append(all, slog.String("key", key))
	}
	return append(all, slog.String("verb", r.verb.String()), slog.String("outcome", outcome))
}

// isFinalResponse reports whether the member that forwarded a use asks no other node after this answer.
// Then the use ended here, and is logged here. So is errNotForwardable, although the member then asks the next node.
func isFinalResponse(answer ForwardResponse, err error) bool {
	var refused *fsm.Error
	if answer.InputError == inputErrorTooLarge {
		return false // another kind of device may take more
	}
	return err == nil || answer.InputError != "" || errors.As(err, &refused) || errors.Is(err, local.ErrForbidden)
}
