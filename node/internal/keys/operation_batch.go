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
	// authCacheTTL is how long one check of key and rights holds for further items, if the state does not change.
	// Both can also end with time: a client expires, or the state becomes too old.
	authCacheTTL = 100 * time.Millisecond
	// partialBatchTimeout is the time after which no further item of a partial batch is begun. So a slow device does not
	// run into the request's deadline, which would lose all results.
	partialBatchTimeout = time.Second
	// auditChunkSize is how many items are done before their records are made. It bounds the results that a failing sink
	// withholds, and how late a record is.
	auditChunkSize = 128
	// minWorkPerWorker is the least work for which another goroutine is worth its start, as estimated from the
	// first item, which takes longer than the others.
	minWorkPerWorker = 1500 * time.Microsecond
)

// Batch is one operation on many inputs.
type Batch struct {
	Operation // without Input and Additional
	Items     []api.Item
	// Partial means that the caller takes each result by itself. A wrong item then does not stop the others, and
	// limits admit the items one by one.
	Partial bool
}

// ItemResult is the outcome of one item.
type ItemResult struct {
	OperationResult
	Err error
}

// PerformBatch does one operation for each item, all with the version of the key that the first one gets. It returns the
// results of the first items, at least one. An output is returned only when each required audit sink has its record.
func (k *Keys) PerformBatch(ctx context.Context, caller local.Caller, b Batch, route *RouteTrace) ([]ItemResult, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	name, number, err := SplitVersion(b.Key)
	if err != nil {
		return nil, err
	}
	if err := k.node.AuditErr(); err != nil {
		return nil, err
	}
	if b.Key = name; b.Partial && k.needsApprovals(caller, &b.Operation, number) {
		return nil, local.BadRequest("key %s needs approvals for each use: send one request for each item", name)
	}
	run, size := &batchRun{Batch: b, keys: k, caller: caller, version: number, startedAt: time.Now()}, len(b.Items)
	if run.results = make([]ItemResult, size); size > 1 {
		run.authCache = new(batchAuthCache)
	}
	if k.node.IsAuditing() {
		size = auditChunkSize
	}
	workers, done := run.performFirstItem(ctx, route), 1
	for recorded := 0; ; recorded = done {
		done = run.performItems(ctx, done, min(recorded+size, len(b.Items)), workers)
		part := run.results[recorded:done]
		k.logResults(ctx, caller, &b.Operation, number, part)
		if err := k.auditOrWipeResults(ctx, caller, nil, name, number, b.Verb, part); err != nil {
			return append(run.results[:recorded], ItemResult{Err: err}), nil
		}
		if done == len(b.Items) || run.stopped.Load() {
			return run.results[:done], nil
		}
	}
}

// needsApprovals is no guard, since each use checks the rule. It keeps one request from opening a thousand ceremonies.
func (k *Keys) needsApprovals(caller local.Caller, use *Operation, number uint64) bool {
	view := k.node.View()
	key, version, err := k.findAuthorisedVersion(view, caller, use, number)
	if err != nil {
		return false
	}
	rule, _ := k.ruleRequiringApproval(view, key, version, use.Verb) // the first use returns the error
	return rule != nil
}

// batchRun is a batch in progress.
type batchRun struct {
	Batch
	keys      *Keys
	caller    local.Caller
	version   uint64 // of the version
	startedAt time.Time
	authCache *batchAuthCache // nil for a single item
	results   []ItemResult
	stopped   atomic.Bool // no further item begins
}

// performFirstItem does the first item alone, which shows the version and how many goroutines the others are worth.
func (b *batchRun) performFirstItem(ctx context.Context, route *RouteTrace) (workers int) {
	k, others := b.keys, len(b.Items)-1
	if !b.performItem(ctx, 0, route) || others == 0 {
		return 0
	}
	b.version = max(b.version, b.results[0].Version)
	work, width := time.Since(b.startedAt)*time.Duration(others), k.parallelism(b.Here)
	route.OnEstimate(work / time.Duration(width))
	switch {
	case k.device.IsHardware():
		return 2 * width // so that a token has the next item when it is done with one
	case !k.wasHandledLocally(b.results[0].OperationResult), b.Partial && limit.Applies(k.node.View(), b.caller):
		return batch.Parallel // each item waits for another node
	}
	return min(width, int(work/minWorkPerWorker))
}

// performItems does the items from first to end-1, and returns the first one that was not tried.
func (b *batchRun) performItems(ctx context.Context, first, end, workers int) int {
	if first == end || b.stopped.Load() {
		return first
	}
	return first + batch.Run(end-first, workers, func(i int) bool { return b.performItem(ctx, first+i, nil) })
}

func (b *batchRun) performItem(ctx context.Context, i int, route *RouteTrace) (goOn bool) {
	use, r := b.Operation, &b.results[i]
	use.Input, use.Additional = b.Items[i].Input, b.Items[i].Additional
	if b.Partial {
		ctx = limit.ForItem(ctx)
	}
	r.OperationResult, r.Err = b.keys.performWithRotationRetry(ctx, b.caller, use, b.version, route, b.authCache)
	if goOn = r.Err == nil; b.Partial {
		goOn = (goOn || isItemError(r.Err)) && time.Since(b.startedAt) < partialBatchTimeout
	}
	if !goOn {
		b.stopped.Store(true)
	}
	return goOn
}

// isItemError reports whether an error may be about one item, and so says nothing about the next one.
func isItemError(err error) bool {
	return errors.Is(err, fsm.BadRequest) || errors.Is(err, hsm.ErrBadInput) ||
		errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, hsm.ErrDecryption)
}

// batchAuthCache has the newest result of allow for the items of one batch.
type batchAuthCache = atomic.Pointer[batchAuthEntry]

type batchAuthEntry struct {
	auth       authorisedOp
	baseResult OperationResult
	checkedAt  time.Time
}

// authoriseWithCache is allow. If last is not nil and still holds, only the input is checked.
func (k *Keys) authoriseWithCache(ctx context.Context, caller local.Caller, use *Operation, number uint64, last *batchAuthCache) (*authorisedOp, OperationResult, error) {
	if last == nil {
		return k.authoriseOrUsePublicKey(ctx, caller, use, number, k.checkAndChargeLimits)
	}
	if c := last.Load(); c != nil && c.auth.view == k.node.View() && time.Since(c.checkedAt) < authCacheTTL {
		return new(c.auth), c.baseResult, use.normalise(c.auth.key)
	}
	if err := k.node.AuditErr(); err != nil {
		return nil, OperationResult{}, err
	}
	began := time.Now()
	a, used, err := k.authoriseOrUsePublicKey(ctx, caller, use, number, k.checkAndChargeLimits)
	// Limits count each item, and the program around the node may have a permit that ends at any time.
	if err == nil && a != nil && !limit.Applies(a.view, caller) && caller.Kind != local.CallerSelf {
		last.Store(&batchAuthEntry{*a, used, began})
	}
	return a, used, err
}
