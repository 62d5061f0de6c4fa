// Package batch has what the Transit handler, the agent and a node share to use a key for many items.
package batch

import (
	"context"
	"crypto"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/node/api"
)

// Concurrency is how many items are under way at a time if each of them waits for the network.
const Concurrency = 16

// Operation is what the items of one request have in common.
type Operation struct {
	Verb api.Verb    // sign, encrypt, decrypt or mac
	Key  string      // NAME or NAME@VERSION
	Hash crypto.Hash // of a signature or an HMAC
	PSS  bool
}

// Custodian has a further method of an agent's custodian.
type Custodian interface {
	// UseBatch sends the items in one request, and returns the version and the results of the first items. The others
	// were not tried. There is neither a result nor an error if the items must be sent one by one.
	UseBatch(ctx context.Context, op Operation, items []api.Item) (version uint32, results []api.Result, err error)
}

// Run calls do for 0 to count-1, in up to workers goroutines, one of which is the caller's. When do returns false, no
// further call begins. The calls that were made are those for 0 to done-1.
func Run(count, workers int, do func(i int) (proceed bool)) (done int) {
	var next atomic.Int64
	var stopped atomic.Bool
	work := func() {
		for !stopped.Load() {
			if i := int(next.Add(1) - 1); i >= count || !do(i) {
				stopped.Store(true)
			}
		}
	}
	var wg sync.WaitGroup
	for range min(workers, count) - 1 {
		wg.Go(work)
	}
	work()
	wg.Wait()
	return min(int(next.Load()), count)
}
