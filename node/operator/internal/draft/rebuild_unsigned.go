package draft

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// A ruleCoverage lists the key versions of an unsigned backup by whether a rule protects them. Such a backup is
// extracted from a snapshot, so anyone who could write to the snapshot can have forged it.
//
// A forger can free a key from its rule by omitting the rule, or by giving the wrapped key another name. No step of
// the plan reveals either, so the review lists the versions without a rule, and the public keys of the others. The
// import checks each public key against its wrapped key, and refuses to import a key twice.
type ruleCoverage struct{ withRule, withoutRule []string }

func (c *ruleCoverage) add(state *fsm.View, key *fsm.Key, v *fsm.Version) {
	name := versionName(key, v)
	if !state.Rule(key.Name).RequiresApproval() {
		c.withoutRule = append(c.withoutRule, name)
	} else if key.Type.Symmetric() {
		c.withRule = append(c.withRule, name+" (symmetric)")
	} else {
		c.withRule = append(c.withRule, fmt.Sprintf("%s (SHA-256 %v)", name, fsm.FingerprintOf(v.Material.Public)))
	}
}

func (r *rebuilder) warnOfCoverage(c ruleCoverage) {
	slices.Sort(c.withRule)
	slices.Sort(c.withoutRule)
	if c.withoutRule != nil {
		r.warn("the backup is unsigned, so check that none of these keys had an approval rule: %s",
			wire.JoinTruncated(c.withoutRule))
	}
	for chunk := range slices.Chunk(c.withRule, 10) { // short lists, so that no key is truncated away
		r.warn("the backup is unsigned, so compare these keys, which have approval rules, with trusted public keys: %s",
			wire.JoinTruncated(chunk))
	}
}
