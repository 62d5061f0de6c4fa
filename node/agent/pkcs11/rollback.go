package pkcs11

// PKCS #11 has no transactions. To renew or delete an entry, a program such as keytool first destroys the
// certificate, and then writes the new one or destroys the key. If that second step fails, the token
// restores the certificate chain, because its removal affects all clients of the cluster.
//
// Removals are recorded in the application, which is the state of one program's connection. An exchange is
// one call from that program, and also serves as the call's context.

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// rollbackTTL is how long after the removal of a chain a failed change still causes the chain to be restored.
const rollbackTTL = time.Minute

// detachedRestoreTimeout limits the restoration of a chain after the program's connection has closed.
const detachedRestoreTimeout = 5 * time.Second

// removedChain is a certificate chain that an application has removed from the key version that ref names.
type removedChain struct {
	ref   string
	chain certs.Chain
	at    time.Time
}

func (a *application) recordRemoval(ref string, chain certs.Chain) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.removals = append(a.removals, &removedChain{ref, chain, time.Now()})
}

// recentRemovals returns the chains that the application removed within rollbackTTL, and evicts the others.
func (a *application) recentRemovals() []*removedChain {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.removals = slices.DeleteFunc(a.removals, func(r *removedChain) bool { return time.Since(r.at) > rollbackTTL })
	return slices.Clone(a.removals)
}

// withRollback wraps a handler that changes objects, so that its failure restores the recently removed chains.
func withRollback(change func(*application, *exchange) error) func(*application, *exchange) error {
	return func(a *application, x *exchange) error {
		// Collect the removals first. They could expire during the change, which may wait for approvals.
		removed := a.recentRemovals()
		err := change(a, x)
		if err == nil {
			return nil
		}
		for _, r := range slices.Backward(removed) {
			if err := a.restoreChain(x, r); err != nil {
				a.config.report("certificates", r.ref, fmt.Errorf("pkcs11: cannot restore the removed chain: %w; %s",
					err, hints.For(cause.ChainLost)))
			}
		}
		a.mu.Lock()
		defer a.mu.Unlock()
		// Discard only the records handled above. Another session may have recorded a removal meanwhile.
		a.removals = slices.DeleteFunc(a.removals, func(r *removedChain) bool { return slices.Contains(removed, r) })
		return err
	}
}

// restoreChain stores a removed chain again, unless its version has received another one since. The check
// and the write are separate requests, so a chain that another client stores between them is overwritten.
func (a *application) restoreChain(ctx context.Context, r *removedChain) error {
	if ctx.Err() != nil { // the program was interrupted during the change
		detached, cancel := context.WithTimeout(context.WithoutCancel(ctx), detachedRestoreTimeout)
		defer cancel()
		ctx = detached
	}
	name, number, _ := custodian.ParseRef(r.ref)
	key, err := a.config.Custodian.Key(ctx, name)
	version, _ := custodian.Version(key, number)
	if hasNewChain := version.Certificate != nil; err != nil || hasNewChain {
		return err
	}
	if version.DeleteAt != nil { // the rollback does not cancel a scheduled deletion, so log a warning
		a.config.report("certificates", r.ref, fmt.Errorf(
			"pkcs11: an application scheduled this key version for deletion, and a later change failed: %s",
			hints.For(cause.DeletionKept, r.ref)))
	}
	return a.setChain(ctx, r.ref, r.chain)
}
