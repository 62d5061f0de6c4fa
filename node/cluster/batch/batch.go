// Package batch supports requests that apply one key operation to many items. It is shared by the node, the handler of
// the Vault Transit API, and the agent, which runs beside an application and forwards its requests to the cluster. Its
// API may change in any release.
package batch

import (
	"crypto"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/node/api"
)

// Concurrency is the number of items to process in parallel when each item requires a network round trip.
const Concurrency = 16

// Operation holds the parameters that apply to all items of a request.
type Operation struct {
	Verb api.Verb    // sign, encrypt, decrypt or mac
	Key  string      // NAME or NAME@VERSION
	Hash crypto.Hash // hash function for a signature or an HMAC
	PSS  bool        // whether RSA signatures use PSS padding
}

// Run calls do for each index from 0 to count-1, using up to workers goroutines including the caller's. Once a call
// returns false, the workers stop claiming new indexes. Run waits for the calls in progress and returns the number
// of calls made, which covered exactly the indexes from 0 to done-1.
func Run(count, workers int, do func(i int) (proceed bool)) (done int) {
	var nextIndex atomic.Int64
	var stopped atomic.Bool
	work := func() {
		for !stopped.Load() {
			i := int(nextIndex.Add(1) - 1)
			if i >= count {
				stopped.Store(true)
				return
			}
			if proceed := do(i); !proceed {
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
	return min(int(nextIndex.Load()), count) // workers that found no item left have advanced nextIndex beyond count
}
