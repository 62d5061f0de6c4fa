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
	// useLogEvery is how often uses are written to the node's log.
	useLogEvery = 10 * time.Second
	// useShards is how many tables share the counting. A use takes a random one, so that many
	// simultaneous uses of one key do not wait for one lock.
	useShards = 16
	// maxUseRows and maxFailedRows bound one summary. Failed uses have their own, fewer rows:
	// anybody can ask for names that no key has. That must neither fill the log nor push
	// successful uses into the row "others".
	maxUseRows, maxFailedRows = 1000, 100
)

// useLog counts who used which key, and writes it to the node's own log: uses are
// too many for Raft. It holds names and never an input or an output.
type useLog struct {
	node   *local.Node
	codeOf func(error) api.Code
	shards [useShards]useShard
}

type useShard struct {
	mu    sync.Mutex
	ended bool // there is no further summary: a use is written at once
	table useTable
	_     [64]byte // puts the next shard's lock into another cache line
}

// useRow is one line of a summary: who did what, and how it ended.
type useRow struct {
	others      bool // rows for which there was no room
	kind        local.CallerKind
	fingerprint dkek.Fingerprint
	name        string
	via         string // the member that forwarded it
	key         string
	version     uint64 // 0 where none was found
	verb        fsm.Verbs
	code        api.Code // empty: done
}

// useCount is how often a use was made, and when first and last, in milliseconds by the node's
// clock.
type useCount struct {
	count       uint64
	first, last int64
}

// useTable is a bounded sum of uses.
type useTable struct {
	rows   map[useRow]useCount
	failed int // rows of failed uses
}

func (t *useTable) add(row useRow, more useCount) {
	if t.rows == nil {
		t.rows = make(map[useRow]useCount)
	}
	sum, known := t.rows[row]
	failed := row.code != ""
	switch {
	case known:
	case failed && t.failed >= maxFailedRows, !failed && len(t.rows)-t.failed >= maxUseRows:
		row = useRow{others: true}
		if failed {
			row.code = useLogSeveral
		}
		sum, known = t.rows[row]
	}
	if !known {
		sum.first = more.first
		if failed {
			t.failed++
		}
	}
	sum.count += more.count
	sum.first, sum.last = min(sum.first, more.first), max(sum.last, more.last)
	t.rows[row] = sum
}

// useLogSeveral is the outcome in the row "others" of failed uses, which may have failed for
// different reasons.
const useLogSeveral api.Code = "several"

// Note counts one use that ended here. via is the member that forwarded it, or nil.
func (l *useLog) Note(ctx context.Context, caller local.Caller, via *fsm.Member, key string, version uint64, verb fsm.Verbs, err error) {
	l.add(ctx, l.rowOf(caller, via, key, version, verb, err), 1)
}

func (l *useLog) rowOf(caller local.Caller, via *fsm.Member, key string, version uint64, verb fsm.Verbs, err error) useRow {
	row := useRow{kind: caller.Kind, fingerprint: caller.Fingerprint, name: caller.Name, key: key, version: version, verb: verb}
	if via != nil && via.Fingerprint != caller.Fingerprint {
		row.via = via.Name
	}
	if err != nil {
		row.code = l.codeOf(err)
		if key != "" && fsm.ValidateKeyName(key) != nil {
			row.key, row.version = "(not a name)", 0 // do not log the caller's own text
		}
	}
	return row
}

func (l *useLog) add(ctx context.Context, row useRow, uses int) {
	logger := l.node.Logger()
	if !logger.Enabled(ctx, slog.LevelInfo) {
		return
	}
	now := l.node.Now().UnixMilli()
	if logger.Enabled(ctx, slog.LevelDebug) {
		for range uses {
			logger.LogAttrs(ctx, slog.LevelDebug, "key use", row.attributes()...)
		}
	}
	more := useCount{uint64(uses), now, now}
	shard := &l.shards[rand.Uint32N(useShards)]
	shard.mu.Lock()
	ended := shard.ended
	if !ended {
		shard.table.add(row, more)
	}
	shard.mu.Unlock()
	if ended {
		l.write(row, more)
	}
}

// keep writes summaries as long as the node runs. It calls also each time.
func (l *useLog) keep(ctx context.Context, also func()) {
	ticker := time.NewTicker(useLogEvery)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			l.Summarise(false)
			also()
		}
	}
}

// Summarise writes what was counted since the last time, one line for each row. If end is set,
// later uses are written one by one as they are counted.
func (l *useLog) Summarise(end bool) {
	var sum useTable
	for i := range l.shards {
		shard := &l.shards[i]
		shard.mu.Lock()
		part := shard.table
		shard.table, shard.ended = useTable{}, shard.ended || end
		shard.mu.Unlock()
		for row, count := range part.rows {
			sum.add(row, count)
		}
	}
	rows := make([]useRow, 0, len(sum.rows))
	for row := range sum.rows {
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(a, b useRow) int { return int(sum.rows[a].first - sum.rows[b].first) })
	for _, row := range rows {
		l.write(row, sum.rows[row])
	}
}

func (l *useLog) write(row useRow, c useCount) {
	l.node.Logger().LogAttrs(context.Background(), slog.LevelInfo, "key uses", append(row.attributes(),
		slog.Uint64("count", c.count), slog.Time("first", time.UnixMilli(c.first).UTC()), slog.Time("last", time.UnixMilli(c.last).UTC()))...)
}

// attributes returns the row as the log shows it.
func (r useRow) attributes() []slog.Attr {
	outcome := string(r.code)
	if r.code == "" {
		outcome = "ok"
	}
	if r.others {
		return []slog.Attr{slog.String("caller", "others"), slog.String("outcome", outcome)}
	}
	all := []slog.Attr{slog.String("caller", r.kind.String())}
	if r.name != "" && r.kind != local.CallerSocket {
		all = append(all, slog.String("name", r.name))
	}
	if r.fingerprint != (dkek.Fingerprint{}) {
		all = append(all, slog.String("fingerprint", r.fingerprint.String()))
	}
	if r.via != "" {
		all = append(all, slog.String("via", r.via))
	}
	if key := r.key; key != "" {
		if r.version != 0 {
			key = VersionRef(key, uint32(r.version))
		}
		all = append(all, slog.String("key", key))
	}
	return append(all, slog.String("verb", r.verb.String()), slog.String("outcome", outcome))
}

// settled reports whether the member that forwarded a use asks no other node after this answer.
// Then the use ended here, and is logged here. So is errNotForOthers, although the member then asks the next node.
func settled(answer ForwardedAnswer, err error) bool {
	var refused *fsm.Error
	if answer.Fault == faultSize {
		return false // another kind of device may take more
	}
	return err == nil || answer.Fault != "" || errors.As(err, &refused) || errors.Is(err, local.ErrForbidden)
}
