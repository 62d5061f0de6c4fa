package approval

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// usedInputsDir has a file EXPIRY-HASH for each approval of a number of uses that this node has acted
// on. It has the [fsm.UseInput.Sum] of each input.
const usedInputsDir = "approved"

// VerifyApproval checks that a ceremony about a key is approved as the key's rule demands, by operators
// that this node has pinned, and has not expired by this node's own clock. rule is that of [PinnedRules.RuleFor].
func (r *PinnedRules) VerifyApproval(view *fsm.View, rule *fsm.RuleRecord, row *fsm.Ceremony) (*fsm.CeremonyRequest, error) {
	_ = r.operators.verifyAndPin(view) // operators that cannot be pinned approve nothing
	o, err := fsm.VerifyRuleApprovals(r.operators.Current(), rule, row.Open, row.Approvals)
	if err != nil {
		return nil, err
	}
	if cluster, ok := view.Cluster(); !ok || o.Incarnation != cluster.Incarnation {
		return nil, &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("ceremony %v is from before a recovery", o.Ceremony)}
	}
	if max(view.Time(), r.node.Now().UnixMilli()) > o.Expires {
		return nil, r.node.ExpiredError(view, "ceremony "+o.Ceremony.String(), o.Expires)
	}
	return o, nil
}

// RecordOperation records on this node's disk that an approval is used for an input. It refuses more inputs
// than the approval permits, whatever the log has counted.
func (r *PinnedRules) RecordOperation(o *fsm.CeremonyRequest, hash dkek.Hash, input *fsm.UseInput) error {
	if o.Use.Input != nil {
		return nil // it permits one input only
	}
	r.usedInputsMu.Lock()
	defer r.usedInputsMu.Unlock()
	name, sum := fmt.Sprintf("%s/%016d-%v", usedInputsDir, o.Expires, hash), input.Sum()
	content, err := r.node.Files().Read(name)
	if errors.Is(err, fs.ErrNotExist) {
		err = r.pruneUsedInputs()
	}
	if err != nil {
		return err
	}
	for used := range slices.Chunk(content, len(sum)) {
		if bytes.Equal(used, sum[:]) {
			return nil
		}
	}
	if len(content) >= o.Use.Count*len(sum) {
		return &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("this node has done all %d uses that ceremony %v permits", o.Use.Count, o.Ceremony)}
	}
	return r.node.Files().Write(name, slices.Concat(content, sum[:]))
}

// pruneUsedInputs deletes the files of approvals that expired long ago.
func (r *PinnedRules) pruneUsedInputs() error {
	names, err := r.node.Files().List(usedInputsDir)
	if err != nil {
		return err
	}
	old, _ := slices.BinarySearch(names, fmt.Sprintf("%s/%016d", usedInputsDir, r.node.Now().Add(-fsm.MaxCeremonyTTL).UnixMilli()))
	for _, name := range names[:old] {
		if err := r.node.Files().Remove(name); err != nil {
			return err
		}
	}
	return nil
}
