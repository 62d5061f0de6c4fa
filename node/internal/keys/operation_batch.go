package keys

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/batch"
	"github.com/keycustodian/keycustodian/node/internal/limit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// authCacheTTL is how long the authorisation of one item is reused for later items, provided that
	// the state does not change. It is short because an authorisation can also lapse with time alone:
	// the client may expire, or the state may become stale.
	authCacheTTL = 100 * time.Millisecond
	// partialBatchTimeout is the time after which a batch with [Batch.Partial] starts no further items.
	// It lets a batch on a slow device return the results that it has before the request's deadline passes.
	partialBatchTimeout = time.Second
	// auditChunkSize is how many items are performed before their audit records are written. It bounds
	// the delay of a record, and the number of results that are discarded if an audit sink fails.
	auditChunkSize = 128
	// minWorkPerWorker is the least amount of work that justifies starting a goroutine. The work is
	// extrapolated from the first item, which usually takes longer than the others.
	minWorkPerWorker = 1500 * time.Microsecond
)

// A Batch applies the same key operation to several inputs.
type Batch struct {
	Operation // its Input and Additional are replaced by those of each item
	Items     []api.Item
	// Partial means that the caller accepts results for only some of the items. An invalid item then does
	// not stop the batch, and the caller's rate limits are charged item by item. No further item is
	// started after [partialBatchTimeout]. Without Partial, the batch stops at the first error.
	Partial bool
}

// An ItemResult is the outcome of one item of a [Batch].
type ItemResult struct {
	OperationResult
	Err error
}

// succeededLike reports whether r and other are both successes, with the same version and on the same node.
func (r ItemResult) succeededLike(other ItemResult) bool {
	bothSucceeded := r.Err == nil && other.Err == nil
	return bothSucceeded && r.Version == other.Version && r.Node == other.Node
}

// PerformBatch performs the operation for each item of b, which must have at least one. The first
// item determines the key version for the others, which may run concurrently. However, each ciphertext
// finds its own version (see operation_versions.go).
//
// An error means that the batch was rejected as a whole. Otherwise the results correspond to a
// non-empty prefix of b.Items, which is shorter than b.Items if the batch stopped early.
//
// A result is returned only after every required audit sink (a destination for audit records) has accepted
// its record. If auditing fails, the last result has the audit error, and the results that were not
// recorded are discarded.
//
// trace may be nil. If the batch continues after the first item, [RouteTrace.OnEstimate] is then called
// with the expected duration of the rest.
func (k *Keys) PerformBatch(ctx context.Context, caller local.Caller, b Batch,
	trace *RouteTrace) ([]ItemResult, error) {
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
	b.Key = name
	if b.Partial && k.needsApprovals(caller, &b.Operation, number) {
		return nil, local.BadRequest("key %s needs approvals for each operation: send one request for each item", name)
	}

	run := &batchRun{Batch: b, keys: k, caller: caller, version: number, startedAt: time.Now()}
	run.results = make([]ItemResult, len(b.Items))
	if len(b.Items) > 1 {
		run.authCache = new(batchAuthCache)
	}
	chunkSize := len(b.Items)
	if k.node.IsAuditing() {
		chunkSize = auditChunkSize
	}

	// Perform and audit one chunk at a time. The first chunk includes the first item.
	workers := run.performFirstItem(ctx, trace)
	performed, audited := 1, 0 // numbers of items
	for {
		chunkEnd := min(audited+chunkSize, len(b.Items))
		performed = run.performItems(ctx, performed, chunkEnd, workers)
		chunk := run.results[audited:performed]
		k.logResults(ctx, caller, &b.Operation, number, chunk)
		if err := k.auditOrWipeResults(ctx, caller, nil /* forwardedBy */, name, number, b.Verb, chunk); err != nil {
			return append(run.results[:audited], ItemResult{Err: err}), nil
		}
		audited = performed
		if performed == len(b.Items) || run.stopped.Load() {
			return run.results[:performed], nil
		}
	}
}

// needsApprovals reports whether the key has a rule that requires approvals, and op is not an encryption,
// to which rules do not apply. PerformBatch rejects a partial batch in that case, because the batch would
// open an approval ceremony for each of its items.
//
// It is not a security check, because each item is checked against the rule when it is performed. It
// can therefore ignore errors, which the first item will report.
func (k *Keys) needsApprovals(caller local.Caller, op *Operation, number uint64) bool {
	view := k.node.View()
	key, version, err := k.findAuthorisedVersion(view, caller, op, number)
	if err != nil {
		return false
	}
	rule, _ := k.ruleRequiringApproval(view, key, version, op.Verb)
	return rule != nil
}

// A batchRun is a [Batch] in progress.
type batchRun struct {
	Batch
	keys      *Keys
	caller    local.Caller
	version   uint64 // the key version; 0 means the newest, until the first item has resolved it
	startedAt time.Time
	authCache *batchAuthCache // nil if there is only one item
	results   []ItemResult    // one for each item
	stopped   atomic.Bool     // set once no further item is to be started
}

// performFirstItem performs the first item alone, and fixes the key version for the others. It returns
// the number of goroutines that should perform them. Zero has the same effect as one.
func (b *batchRun) performFirstItem(ctx context.Context, trace *RouteTrace) (workers int) {
	k := b.keys
	proceed := b.performItem(ctx, 0, trace)
	remainingItems := len(b.Items) - 1
	if !proceed || remainingItems == 0 {
		return 0
	}
	if !b.searchesVersions() {
		b.version = max(b.version, b.results[0].Version) // replaces 0 with the version that was used
	}

	remainingWork := time.Since(b.startedAt) * time.Duration(remainingItems)
	parallelism := k.parallelism(b.Here) // how many operations the devices can perform at a time
	if trace != nil && trace.OnEstimate != nil {
		trace.OnEstimate(remainingWork / time.Duration(parallelism))
	}
	return b.workerCount(parallelism, remainingWork)
}

// workerCount returns the number of goroutines for the items after the first, which would take about
// remainingWork if they were performed one after another.
func (b *batchRun) workerCount(parallelism int, remainingWork time.Duration) int {
	k := b.keys
	switch {
	case k.device.IsHardware():
		// Keep an item queued behind each one in progress, so that the devices are never idle.
		return 2 * parallelism
	case !k.wasHandledLocally(b.results[0].OperationResult):
		// Each item is likely to wait for another node to perform it. batch.Concurrency is the number of
		// goroutines for items that wait for the network.
		return batch.Concurrency
	case b.Partial && limit.AppliesTo(k.node.View(), b.caller):
		return batch.Concurrency // each item may wait for another node to count it against a limit
	}
	// The items run in this process. Start only as many goroutines as the work justifies.
	return min(parallelism, int(remainingWork/minWorkPerWorker))
}

// performItems performs b.Items[start:end] in up to workers goroutines. It returns the index of the
// first item that was not attempted, which is end unless the batch has stopped.
func (b *batchRun) performItems(ctx context.Context, start, end, workers int) int {
	if start == end || b.stopped.Load() {
		return start
	}
	attempted := batch.Run(end-start, workers, func(i int) bool {
		return b.performItem(ctx, start+i, nil /* trace */)
	})
	return start + attempted
}

// performItem performs item i and stores its result. If the batch must not proceed to further items,
// it sets b.stopped and returns false.
func (b *batchRun) performItem(ctx context.Context, i int, trace *RouteTrace) (proceed bool) {
	op := b.Operation
	op.Input, op.Additional = b.Items[i].Input, b.Items[i].Additional
	if b.Partial {
		ctx = limit.ItemContext(ctx) // charge the caller's limits for this item alone
	}
	result, err := b.keys.performWithMatchingVersion(ctx, b.caller, op, b.version, trace, b.authCache)
	b.results[i] = ItemResult{result, err}

	if b.Partial {
		proceed = (err == nil || isItemError(err)) && time.Since(b.startedAt) < partialBatchTimeout
	} else {
		proceed = err == nil
	}
	if !proceed {
		b.stopped.Store(true)
	}
	return proceed
}

// isItemError reports whether err may be due to the input of one item, so that others may succeed.
func isItemError(err error) bool {
	return errors.Is(err, fsm.BadRequest) || errors.Is(err, hsm.ErrBadInput) ||
		errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, hsm.ErrDecryption)
}

// A batchAuthCache holds the most recent authorisation of a batch, for its goroutines to share.
type batchAuthCache = atomic.Pointer[batchAuthEntry]

// A batchAuthEntry holds the results of a successful call to [Keys.authoriseOrUsePublicKey].
type batchAuthEntry struct {
	auth       authorisedOp
	baseResult OperationResult
	checkedAt  time.Time // when the call started
}

// authoriseWithCache checks the caller's permissions and charges its rate limits. If op needs only the
// public key, it is performed at once, and the returned *authorisedOp is nil.
// number is the key version, or 0 for the newest.
//
// If cache is not nil and its entry is still valid, authoriseWithCache reuses that entry and only
// validates and normalises op.
func (k *Keys) authoriseWithCache(ctx context.Context, caller local.Caller, op *Operation, number uint64,
	cache *batchAuthCache) (*authorisedOp, OperationResult, error) {
	if cache == nil {
		return k.authoriseOrUsePublicKey(ctx, caller, op, number, k.checkAndChargeLimits)
	}
	entry := cache.Load()
	// Any change to the state yields a new view, so equal pointers mean that nothing has changed.
	if entry != nil && entry.auth.view == k.node.View() && time.Since(entry.checkedAt) < authCacheTTL {
		err := op.normalise(entry.auth.key)
		// Return a copy of the authorisation, because authoriseAndRoute modifies it.
		return new(entry.auth), entry.baseResult, err
	}

	// An audit sink may have failed since the batch started.
	if err := k.node.AuditErr(); err != nil {
		return nil, OperationResult{}, err
	}
	start := time.Now()
	auth, result, err := k.authoriseOrUsePublicKey(ctx, caller, op, number, k.checkAndChargeLimits)
	if err != nil || auth == nil {
		return auth, result, err
	}

	// Two kinds of caller are authorised afresh for each item:
	//   - A caller with rate limits, because each item may have to be counted against them.
	//   - The program that embeds this node (CallerSelf). Its access may rest on an exemption for the key
	//     that encrypts its Raft log (see [HostLogKeys]), and that exemption can lapse at any time.
	if !limit.AppliesTo(auth.view, caller) && caller.Kind != local.CallerSelf {
		cache.Store(&batchAuthEntry{auth: *auth, baseResult: result, checkedAt: start})
	}
	return auth, result, nil
}
