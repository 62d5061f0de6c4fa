package restore

import (
	"context"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

type keySet = map[nodeKey]bool

// resolveStolen adds to c.stolen each of names that identifies one of members, and returns the other names.
func (c *collector) resolveStolen(names []string, members []api.Endpoint) (unresolved []string) {
	for _, name := range names {
		if m, err := trust.FindMember(members, name); err == nil {
			c.stolen[m.ID] = true
		} else {
			unresolved = append(unresolved, name)
		}
	}
	return unresolved
}

// resolveStolenSigners resolves names that are not in the cluster file among the signers of the sources.
func (c *collector) resolveStolenSigners(names []string) error {
	signers := map[string]api.Endpoint{}
	for _, m := range c.pinned { // so that a name which is ambiguous among them stays so
		signers[m.ID] = m
	}
	for _, s := range c.sources {
		if _, ok := signers[s.signer.ID]; !ok {
			signers[s.signer.ID] = s.signer
		}
	}
	for _, m := range c.options.Nodes {
		delete(signers, m.ID)
	}
	if unknown := c.resolveStolen(names, slices.Collect(maps.Values(signers))); len(unknown) > 0 {
		return session.Invalidf("the stolen member %.80q must be exactly one member or signer of a backup", unknown[0])
	}
	return nil
}

// acceptSwitchedNodes accepts each of [Options.Nodes] that has switched to a restore which never took effect. No other
// state may list it yet. A node that has got further may belong to a rehearsal, which must not outrank the original.
func (c *collector) acceptSwitchedNodes(ctx context.Context) error {
	for _, r := range c.responses {
		if !c.isRequested(r.Endpoint) || !slices.Contains(c.sources, r.log) { // an unreadable log is not a source
			continue
		}
		view, err := c.load(ctx, r.log)
		if err != nil {
			return err
		}
		if endsWithRestore(view) {
			c.accepted[keyOf(r.Endpoint)] = true
		}
	}
	return nil
}

// endsWithRestore reports whether view is the state with which a restore has started a log.
func endsWithRestore(view *fsm.View) bool {
	for record := range view.Audit(view.Head().Seq) {
		return record.Action == fsm.AuditActionRestore && record.Index == view.Index()
	}
	return false
}

// markCountingSources decides which sources count. A state counts if its signer is an accepted member of the cluster
// file or is listed by a state that counts, and no such state has removed the signer or replaced its key. A trusted
// file always counts, and otherwise nothing that a stolen member has signed does.
//
// A removal is honoured only if it does not depend on a signer whose own removal is in question. Otherwise a removed
// member could remove its removers, directly or through a member that it invents.
func (c *collector) markCountingSources() error {
	roots, barred := maps.Clone(c.accepted), c.stolenKeys()
	for {
		candidates := c.vouchedFor(roots, barred)
		accused := keySet{}
		for _, s := range candidates {
			if !s.isTrusted && findRemover(candidates, keyOf(s.signer)) != nil {
				accused[keyOf(s.signer)] = true
			}
		}
		if len(accused) == 0 {
			for _, s := range candidates {
				s.counts = true
			}
			return nil
		}

		barredBefore := len(barred)
		undisputed := c.vouchedFor(roots, union(barred, accused))
		for signer := range accused {
			if findRemover(undisputed, signer) != nil {
				barred[signer] = true
			}
		}
		if len(barred) > barredBefore {
			continue
		}
		signer, successor := c.findSuccession(roots, barred, accused)
		if successor == nil {
			return newMutualRemovalError(candidates, accused)
		}
		barred[signer], roots[keyOf(successor.signer)] = true, true
	}
}

// findSuccession returns an accused signer that only its own successors have removed, and a state of one of them. That
// is what a cluster file shows if it predates the replacement of all members. The successor gains no more trust than
// the signer had. The state is nil if there is no such signer.
func (c *collector) findSuccession(roots, barred, accused keySet) (nodeKey, *source) {
	for _, s := range c.sources {
		signer := keyOf(s.signer)
		if !accused[signer] || findRemover(c.vouchedFor(roots, union(barred, keySet{signer: true})), signer) != nil {
			continue
		}
		others := union(barred, accused)
		delete(others, signer)
		if successor := findRemover(c.vouchedFor(roots, others), signer); successor != nil {
			return signer, successor
		}
	}
	return nodeKey{}, nil
}

// vouchedFor returns the trusted sources, and those that are signed by one of roots or by a member of a returned
// source. Signatures of the barred keys are ignored. The result is in the order of c.sources.
func (c *collector) vouchedFor(roots, barred keySet) []*source {
	known, found := maps.Clone(roots), map[*source]bool{}
	for hasGrown := true; hasGrown; {
		hasGrown = false
		for _, s := range c.sources {
			hasKnownSigner := known[keyOf(s.signer)] && !barred[keyOf(s.signer)]
			if found[s] || !(s.isTrusted || hasKnownSigner) {
				continue
			}
			found[s], hasGrown = true, true
			for _, m := range s.members {
				known[m] = true
			}
		}
	}
	return slices.DeleteFunc(slices.Clone(c.sources), func(s *source) bool { return !found[s] })
}

// findRemover returns the first of sources that has removed signer, or nil.
func findRemover(sources []*source, signer nodeKey) *source {
	for _, s := range sources {
		if s.hasRemoved(signer) {
			return s
		}
	}
	return nil
}

// findWitness returns the newest state that can expose a forged base, or nil if there is none. It counts, and is signed
// by an accepted member that cannot have made the base, neither itself nor through a member that it has invented.
//
// An older state that matches the base confirms nothing, because a forger may have returned to it.
func (c *collector) findWitness(base *source) *source {
	isIndependent := keySet{}
	for member := range c.accepted {
		vouchedWithout := c.vouchedFor(c.accepted, union(c.stolenKeys(), keySet{member: true}))
		isOther := member != keyOf(base.signer) && !c.stolen[member.id]
		isIndependent[member] = isOther && slices.Contains(vouchedWithout, base)
	}
	for _, s := range c.countingSources() {
		if isIndependent[keyOf(s.signer)] {
			return s
		}
	}
	return nil
}

// findBypassed returns the newest state of each other signer that is later than witness, which may be nil. These states
// cannot confirm the base, but can contradict it: a forger might otherwise silence an honest member by removing it.
func (c *collector) findBypassed(base, witness *source) (bypassed []*source) {
	seen := union(c.stolenKeys(), keySet{keyOf(base.signer): true})
	for _, s := range c.sources {
		signer := keyOf(s.signer)
		if witness != nil && compareSources(s, witness) <= 0 {
			break
		}
		if !seen[signer] && (s.counts || c.accepted[signer]) {
			seen[signer], bypassed = true, append(bypassed, s)
		}
	}
	return bypassed
}

func (c *collector) countingSources() []*source {
	return slices.DeleteFunc(slices.Clone(c.sources), func(s *source) bool { return !s.counts })
}

// stolenKeys returns the keys with which the stolen members have signed sources.
func (c *collector) stolenKeys() keySet {
	keys := keySet{}
	for _, s := range c.sources {
		if c.stolen[s.signer.ID] {
			keys[keyOf(s.signer)] = true
		}
	}
	return keys
}

func union(a, b keySet) keySet {
	result := maps.Clone(a)
	maps.Copy(result, b)
	return result
}
