package httpapi

import (
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// policy returns the cluster's policy from r.view, with defaults filled in.
func (r *request) policy() (api.Policy, error) {
	cluster, ok := r.view.Cluster()
	if !ok {
		return api.Policy{}, local.ErrStateNotLoaded
	}
	return apiform.Policy(cluster.Policy), nil
}

// policyFromWire validates a policy and converts it from its API form. Values are stored explicitly even if
// they equal a default, so that a later change of the default cannot alter what the operators signed. The
// upper bounds are those of the state machine. The caller sets DualControl, Rebuilding and RequireAudit.
func policyFromWire(q api.Policy) (fsm.Policy, error) {
	maxStaleFor, maxDeleteWait := int64(fsm.MaxStaleFor/time.Second), int64(fsm.MaxDeleteWait/time.Second)
	switch {
	case q.Copies < 1:
		return fsm.Policy{}, local.Malformed("policy: copies must be at least 1")
	case q.StaleForSeconds < 0 || q.StaleForSeconds > maxStaleFor:
		return fsm.Policy{}, local.Malformed("policy: stale_for_seconds must be between 0 (never use stale state) "+
			"and %d", maxStaleFor)
	case q.DeleteAfterSeconds < 1 || q.DeleteAfterSeconds > maxDeleteWait:
		return fsm.Policy{}, local.Malformed("policy: delete_after_seconds must be between 1 and %d", maxDeleteWait)
	}

	// fsm.Policy stores durations in milliseconds.
	p := fsm.Policy{
		Copies: q.Copies, StaleFor: q.StaleForSeconds * 1000, DeleteWait: q.DeleteAfterSeconds * 1000,
		Threshold: q.Threshold,
	}
	if p.StaleFor == 0 {
		p.StaleFor = -1 // in fsm.Policy, 0 selects the default, and a negative value means "not at all"
	}
	for _, name := range q.Legacy {
		keyType, err := hsm.ParseKeyType(name)
		if err != nil || !keyType.Legacy() {
			return p, local.Malformed("policy: %.40q is not a legacy key type: "+
				"only ecdsa-p192 and RSA below 2048 bits need to be allowed", name)
		}
		p.Legacy = append(p.Legacy, keyType)
	}
	slices.Sort(p.Legacy)
	p.Legacy = slices.Compact(p.Legacy)
	return p, nil
}
