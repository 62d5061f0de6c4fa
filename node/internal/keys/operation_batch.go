package keys

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/batch"
	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// checkLasts is how long one check of key and rights holds for further items, if the state does not change.
	// Both can also end with time: a client expires, or the state becomes too old.
	checkLasts = 100 * time.Millisecond
	// batchTime is the time after which no further item of a partial batch is begun. So a slow device does not
	// run into the request's deadline, which would lose all results.
	batchTime = time.Second
	// auditedPart is how many items are done before their records are made. It bounds the results that a failing sink
	// withholds, and how late a record is.
	auditedPart = 128
	// workerShare is the least work for which another goroutine is worth its start, as estimated from the
	// first item, which takes longer than the others.
	workerShare = 1500 * time.Microsecond
)

// Batch is one operation on many inputs.
type Batch struct {
	Use   // without Input and Additional
	Items []api.Item
	// Partial means that the caller takes each result by itself. A wrong item then does not stop the others, and
	// limits admit the items one by one.
	Partial bool
}

// Result is the outcome of one item.
type Result struct {
	Used
	Err error
}

// UseBatch does one operation for each item, all with the version of the key that the first one gets. It returns the
// results of the first items, at least one. An output is returned only when each required audit sink has its record.
func (k *Keys) UseBatch(ctx context.Context, caller local.Caller, b Batch, route *Route) ([]Result, error) {
	if err := k.Ready(); err != nil {
		return nil, err
	}
	name, number, err := SplitVersion(b.Key)
	if err != nil {
		return nil, err
	}
	if err := k.node.AuditErr(); err != nil {
		return nil, err
	}
	if b.Key = name; b.Partial && k.needsApprovals(caller, &b.Use, number) {
		return nil, local.BadRequest("key %s needs approvals for each use: send one request for each item", name)
	}
	run, size := &batchRun{Batch: b, keys: k, caller: caller, number: number, began: time.Now()}, len(b.Items)
	if run.results = make([]Result, size); size > 1 {
		run.checked = new(lastCheck)
	}
	if k.node.IsAuditing() {
		size = auditedPart
	}
	workers, done := run.useFirst(ctx, route), 1
	for recorded := 0; ; recorded = done {
		done = run.useItems(ctx, done, min(recorded+size, len(b.Items)), workers)
		part := run.results[recorded:done]
		k.count(ctx, caller, &b.Use, number, part)
		if err := k.record(ctx, caller, nil, name, number, b.Verb, part); err != nil {
			return append(run.results[:recorded], Result{Err: err}), nil
		}
		if done == len(b.Items) || run.stopped.Load() {
			return run.results[:done], nil
		}
	}
}

// needsApprovals is no guard, since each use checks the rule. It keeps one request from opening a thousand ceremonies.
func (k *Keys) needsApprovals(caller local.Caller, use *Use, number uint64) bool {
	view := k.node.View()
	key, version, err := k.lookUp(view, caller, use, number)
	if err != nil {
		return false
	}
	rule, _ := k.ruleFor(view, key, version, use.Verb) // the first use returns the error
	return rule != nil
}

// batchRun is a batch in progress.
type batchRun struct {
	Batch
	keys    *Keys
	caller  local.Caller
	number  uint64 // of the version
	began   time.Time
	checked *lastCheck // nil for a single item
	results []Result
	stopped atomic.Bool // no further item begins
}

// useFirst does the first item alone, which shows the version and how many goroutines the others are worth.
func (b *batchRun) useFirst(ctx context.Context, route *Route) (workers int) {
	k, others := b.keys, len(b.Items)-1
	if !b.useItem(ctx, 0, route) || others == 0 {
		return 0
	}
	b.number = max(b.number, b.results[0].Version)
	work, width := time.Since(b.began)*time.Duration(others), k.width(b.Here)
	route.Expects(work / time.Duration(width))
	switch {
	case k.device.IsHardware():
		return 2 * width // so that a token has the next item when it is done with one
	case !k.endedHere(b.results[0].Used), b.Partial && limit.Applies(k.node.View(), b.caller):
		return batch.Parallel // each item waits for another node
	}
	return min(width, int(work/workerShare))
}

// useItems does the items from first to end-1, and returns the first one that was not tried.
func (b *batchRun) useItems(ctx context.Context, first, end, workers int) int {
	if first == end || b.stopped.Load() {
		return first
	}
	return first + batch.Run(end-first, workers, func(i int) bool { return b.useItem(ctx, first+i, nil) })
}

func (b *batchRun) useItem(ctx context.Context, i int, route *Route) (goOn bool) {
	use, r := b.Use, &b.results[i]
	use.Input, use.Additional = b.Items[i].Input, b.Items[i].Additional
	if b.Partial {
		ctx = limit.ForItem(ctx)
	}
	r.Used, r.Err = b.keys.retryIfRotated(ctx, b.caller, use, b.number, route, b.checked)
	if goOn = r.Err == nil; b.Partial {
		goOn = (goOn || isWrongInput(r.Err)) && time.Since(b.began) < batchTime
	}
	if !goOn {
		b.stopped.Store(true)
	}
	return goOn
}

// isWrongInput reports whether an error may be about one item, and so says nothing about the next one.
func isWrongInput(err error) bool {
	return errors.Is(err, fsm.BadRequest) || errors.Is(err, hsm.ErrBadInput) ||
		errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, hsm.ErrDecryption)
}

// lastCheck has the newest result of allow for the items of one batch.
type lastCheck = atomic.Pointer[check]

type check struct {
	allowed allowed
	used    Used
	at      time.Time
}

// allowItem is allow. If last is not nil and still holds, only the input is checked.
func (k *Keys) allowItem(ctx context.Context, caller local.Caller, use *Use, number uint64, last *lastCheck) (*allowed, Used, error) {
	if last == nil {
		return k.allow(ctx, caller, use, number, k.admit)
	}
	if c := last.Load(); c != nil && c.allowed.view == k.node.View() && time.Since(c.at) < checkLasts {
		return new(c.allowed), c.used, use.plan(c.allowed.key)
	}
	if err := k.node.AuditErr(); err != nil {
		return nil, Used{}, err
	}
	began := time.Now()
	a, used, err := k.allow(ctx, caller, use, number, k.admit)
	// Limits count each item, and the program around the node may have a permit that ends at any time.
	if err == nil && a != nil && !limit.Applies(a.view, caller) && caller.Kind != local.CallerSelf {
		last.Store(&check{*a, used, began})
	}
	return a, used, err
}
