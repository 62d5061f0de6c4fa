package restore

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/shareproof"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// A restore takes the state back in time, but not the shares. If there was a reshare or a rekey after the base, the
// holders may have erased the base's shares, so the cluster must continue with the later sharing.

// A provenSharing is a sharing of which a responding member has a valid proof.
type provenSharing struct {
	*dkek.Sharing
	kcv    dkek.KCV
	former *dkek.Sharing // the last sharing of the base's DKEK, if a rekey replaced it and the base does not have it

	// vouchers has the IDs of the trusted members that have presented the proof, or have signed it as holders.
	vouchers map[string]bool
}

// selectSharing returns the newest proven sharing that is later than the one in base, or nil if there is none.
func (c *collector) selectSharing(base *fsm.View) (*provenSharing, error) {
	current, hasDKEK := base.ProvenSharing()
	var newest *provenSharing
	proven := c.verifyProofs(base)
	for _, p := range proven {
		if newest == nil || p.Plan.Epoch > newest.Plan.Epoch {
			newest = p
		}
	}
	switch {
	case newest == nil:
		return nil, nil
	case !hasDKEK:
		return nil, &SharingError{errors.New("the base is from before the DKEK was created, so it contains no keys")}
	case newest.Hash() == current.Hash:
		return nil, nil
	}
	for _, p := range proven {
		isRival := p != newest && p.Plan.Epoch == newest.Plan.Epoch
		if isRival || newest.Plan.Epoch == current.Plan.Epoch {
			return nil, &SharingError{
				fmt.Errorf("the evidence has two different sets of DKEK shares for epoch %d", newest.Plan.Epoch)}
		}
	}
	// A proof does not include the operators' approval, so one member can prove a sharing that it dealt to itself.
	if len(newest.vouchers) < min(2, len(c.responses)) {
		return nil, &SharingError{fmt.Errorf("no second member confirms the DKEK shares of epoch %d, held by %s",
			newest.Plan.Epoch, c.holderNames(&newest.Plan))}
	}
	if err := base.GoesOnWith(&newest.Plan, newest.kcv); err != nil {
		return nil, &SharingError{err}
	}

	if former := newest.Plan.Former; newest.kcv != current.KCV && former.Hash != current.Hash {
		if newest.former = c.findSharing(former.Hash); newest.former == nil {
			return nil, &SharingError{fmt.Errorf("the DKEK was replaced after the base, "+
				"and no member has the last shares of the former DKEK (epoch %d)", former.Epoch)}
		}
	}
	return newest, nil
}

// checkEscrowCoversBase returns an error unless base has the DKEK escrow. The members may have shares of a later DKEK,
// whose files do not unwrap the keys in base.
func checkEscrowCoversBase(escrow dkek.KCV, base *fsm.View) error {
	cluster, _ := base.Cluster()
	if escrow == cluster.Proven.KCV || base.IsFormer(escrow) {
		return nil
	}
	return session.NewBlocked(session.GuardEscrow,
		"specify another escrow file with --escrow, or use a backup from the time of this one as the base",
		fmt.Errorf("the files are for the DKEK %v, but the keys in the base need %v", escrow, cluster.Proven.KCV))
}

// verifyProofs returns the distinct sharings that the responding members prove, from the epoch of base onwards.
func (c *collector) verifyProofs(base *fsm.View) (proven []*provenSharing) {
	cluster, _ := base.Cluster()
	for _, r := range c.responses {
		for _, reported := range r.Report.Sharings {
			if len(reported.Proof) == 0 || reported.Epoch < cluster.Proven.Epoch {
				continue
			}
			p, err := c.verifyProof(base, reported.Proof)
			if err != nil {
				c.warn(labelIgnored, "the proof that %s has of the DKEK shares of epoch %d: %v", r.Name, reported.Epoch, err)
				continue
			}
			if p.Plan.Epoch < cluster.Proven.Epoch {
				continue
			}
			i := slices.IndexFunc(proven, func(other *provenSharing) bool {
				return other.Hash() == p.Hash() && other.kcv == p.kcv
			})
			if i < 0 {
				i, proven = len(proven), append(proven, p)
			}
			if c.mayVouch(keyOf(r.Endpoint)) {
				proven[i].vouchers[r.ID] = true
			}
		}
	}
	return proven
}

// verifyProof verifies a proof, and authenticates the keys in it by the dealing plan, the cluster file or base.
func (c *collector) verifyProof(base *fsm.View, encoded []byte) (*provenSharing, error) {
	var proof shareproof.Record
	if err := cbor.Unmarshal(encoded, &proof); err != nil {
		return nil, err
	}
	sharing, err := proof.Verify()
	if err != nil {
		return nil, err
	}
	p := &provenSharing{Sharing: sharing, kcv: proof.KCV, vouchers: map[string]bool{}}
	for _, key := range proof.Keys {
		signer := dkek.Holder{Node: key.Node, Fingerprint: fsm.FingerprintOf(key.SPKI)}
		member, isMember := base.Member(key.Node)
		isInBase := isMember && member.Fingerprint == signer.Fingerprint
		if !isInBase && !c.accepted[keyOfHolder(signer)] && !slices.Contains(sharing.Plan.Holders, signer) {
			return nil, fmt.Errorf("it is signed with an unknown key of node %v", key.Node)
		}
	}
	for _, holder := range sharing.Plan.Holders {
		if c.mayVouch(keyOfHolder(holder)) {
			p.vouchers[holder.Node.String()] = true
		}
	}
	return p, nil
}

func keyOfHolder(h dkek.Holder) nodeKey { return nodeKey{h.Node.String(), h.Fingerprint.String()} }

// mayVouch reports whether member is accepted, and neither stolen nor removed. An outdated cluster file can list both.
func (c *collector) mayVouch(member nodeKey) bool {
	return c.accepted[member] && !c.stolen[member.id] && findRemover(c.countingSources(), member) == nil
}

// findSharing returns the sharing with the given hash, if a responding member has it.
func (c *collector) findSharing(hash dkek.Hash) *dkek.Sharing {
	for _, r := range c.responses {
		for _, reported := range r.Report.Sharings {
			if sharing, err := dkek.ParseSharing(reported.Sharing); err == nil && sharing.Hash() == hash {
				return sharing
			}
		}
	}
	return nil
}

func (c *collector) holderNames(plan *dkek.Plan) string {
	var names []string
	for _, holder := range plan.Holders {
		names = append(names, c.session.NodeName(holder.Node))
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// dkeks returns the check values of the DKEKs whose shares a cluster has if it continues with p.
func (p *provenSharing) dkeks() []dkek.KCV {
	if p.Plan.Former.RetainsShares() {
		return []dkek.KCV{p.kcv, p.Plan.Former.KCV}
	}
	return []dkek.KCV{p.kcv}
}

// recordSharing stores in result the sharing with which the cluster continues. later is nil if that is the merged one.
func (c *collector) recordSharing(result *Result, later *provenSharing) (err error) {
	current, hasDKEK := result.Merged.ProvenSharing()
	if hasDKEK {
		result.Sharing, result.KCV = &current.Plan, current.KCV
	}
	if later != nil {
		c.warn(labelShares, "those of epoch %d stay current, which are later than the base: %d of %s",
			later.Plan.Epoch, later.Plan.Threshold, c.holderNames(&later.Plan))
		if later.kcv != result.KCV {
			c.warn(labelShares, "the DKEK was replaced after the base, so the keys must be rewrapped under %v", later.kcv)
		}
		result.Sharing, result.KCV = &later.Plan, later.kcv
		if result.laterSharings, err = fsm.EncodeSharings(later.Sharing, later.former); err != nil {
			return err
		}
	}

	// An epoch that is impossibly high is forged, and must not block the restore.
	raiseEpoch := func(epoch uint64) {
		if epoch < fsm.MaxIncarnation {
			result.highestEpoch = max(result.highestEpoch, epoch)
		}
	}
	for _, s := range c.countingSources() {
		raiseEpoch(s.epoch)
	}
	for _, r := range c.responses {
		for _, reported := range r.Report.Sharings {
			raiseEpoch(reported.Epoch)
			// The log shows what became of a sharing that the merged state has a row for.
			_, hasRow := result.Merged.Sharing(reported.Epoch, reported.Attempt)
			isLater := result.Sharing != nil && reported.Epoch > result.Sharing.Epoch
			if reported.Reported && isLater && !hasRow {
				c.warn(labelShares, "%s has tested newer shares (epoch %d): if those became current, "+
					"other members have erased the shares on which this restore relies", r.Name, reported.Epoch)
			}
		}
	}
	if later != nil {
		raiseEpoch(later.Plan.Epoch)
	}
	return nil
}
