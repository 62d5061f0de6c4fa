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
// results of the first items, at least one: the others were not tried. Each required audit sink has their records.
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
	results := k.useItems(ctx, caller, b, number, route)
	k.count(ctx, caller, &b.Use, number, results)
	if err := k.record(ctx, caller, nil, name, number, b.Verb, results); err != nil {
		return nil, err
	}
	return results, nil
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

// useItems does the first item alone, which shows the version and how long an item takes, and then the others.
func (k *Keys) useItems(ctx context.Context, caller local.Caller, b Batch, number uint64, route *Route) []Result {
	results, began := make([]Result, len(b.Items)), time.Now()
	var checked *lastCheck
	if len(results) > 1 {
		checked = new(lastCheck)
	}
	useItem := func(i int, route *Route) (goOn bool) {
		use, ctx, r := b.Use, ctx, &results[i]
		use.Input, use.Additional = b.Items[i].Input, b.Items[i].Additional
		if b.Partial {
			ctx = limit.ForItem(ctx)
		}
		r.Used, r.Err = k.retryIfRotated(ctx, caller, use, number, route, checked)
		if b.Partial {
			return (r.Err == nil || isWrongInput(r.Err)) && time.Since(began) < batchTime
		}
		return r.Err == nil
	}
	others := len(results) - 1
	if !useItem(0, route) || others == 0 {
		return results[:1]
	}
	number = max(number, results[0].Version)
	work, workers := time.Since(began)*time.Duration(others), k.width(b.Here)
	route.Expects(work / time.Duration(workers))
	switch {
	case k.device.IsHardware():
		workers *= 2 // so that a token has the next item when it is done with one
	case !k.endedHere(results[0].Used), b.Partial && limit.Applies(k.node.View(), caller):
		workers = batch.Parallel // each item waits for another node
	default:
		workers = min(workers, int(work/workerShare))
	}
	return results[:1+batch.Run(others, workers, func(i int) bool { return useItem(1+i, nil) })]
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
