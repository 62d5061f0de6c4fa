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

// A key's approval rule can require an approved ceremony for operations with the key, other than
// encryption and verification. Such a ceremony permits either one specific input, or a number of
// inputs that the requester chooses. An input is, for example, a message to sign.
//
// The replicated state records the approvals and counts the inputs, but a malicious leader could show a
// ceremony as approved, or reset the count. Each node therefore verifies the approvals itself. If the
// requester chooses the inputs, the node also counts on its own disk those that it has processed.

// usedInputsDir is the directory that holds these counts. It has one file for each counted ceremony,
// which contains the concatenated hashes ([fsm.UseInput.Sum]) of the inputs.
//
// A file is named EXPIRY-HASH, after the ceremony's expiry time in Unix milliseconds and the hash of its
// request. The time is padded with zeros, so that the names sort by expiry.
const usedInputsDir = "approved"

// VerifyApproval verifies that a ceremony about a key has the approvals that rule and the pinned
// operators require, and returns its parsed request. rule must come from [PinnedRules.RuleFor], which
// returns the rule that this node has pinned, so that a malicious leader cannot substitute another.
//
// The ceremony must belong to the current incarnation, and must not have expired according to either
// the log time or this node's clock. The caller must check what the request permits.
func (r *PinnedRules) VerifyApproval(
	view *fsm.View, rule *fsm.RuleRecord, row *fsm.Ceremony,
) (*fsm.CeremonyRequest, error) {
	// A request names the operator set under which it was opened, and this node may not have pinned
	// that set yet. The error can be ignored: VerifyRuleApprovals rejects a request that names any
	// other set than the newest pinned one.
	_ = r.operators.verifyAndPin(view)

	// row.Open is the encoded request, exactly as the approvers signed it.
	request, err := fsm.VerifyRuleApprovals(r.operators.Current(), rule, row.Open, row.Approvals)
	if err != nil {
		return nil, err
	}
	if cluster, ok := view.Cluster(); !ok || request.Incarnation != cluster.Incarnation {
		return nil, &fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf("ceremony %v is no longer valid: it was opened before a recovery or restore",
				request.Ceremony),
		}
	}
	if max(view.Time(), r.node.Now().UnixMilli()) > request.Expires {
		return nil, r.node.ExpiredError(view, "ceremony "+request.Ceremony.String(), request.Expires)
	}
	return request, nil
}

// RecordOperation records on disk that this node is about to process input under an approved request.
// It returns an error if the node has already processed as many different inputs as the request permits.
// A repeated input is not counted again, and nothing is recorded if the request permits only one
// specific input. request.Use, which describes the permitted operations, must not be nil.
func (r *PinnedRules) RecordOperation(request *fsm.CeremonyRequest, requestHash dkek.Hash, input *fsm.UseInput) error {
	if request.Use.Input != nil {
		return nil // the request permits one specific input, so there is nothing to count
	}
	r.usedInputsMu.Lock()
	defer r.usedInputsMu.Unlock()

	file := fmt.Sprintf("%s/%016d-%v", usedInputsDir, request.Expires, requestHash)
	recorded, err := r.node.Files().Read(file)
	if errors.Is(err, fs.ErrNotExist) {
		// This is the ceremony's first input. Remove old files before adding a new one.
		err = r.pruneUsedInputs()
	}
	if err != nil {
		return err
	}

	inputHash := input.Sum()
	for hash := range slices.Chunk(recorded, len(inputHash)) {
		if bytes.Equal(hash, inputHash[:]) {
			return nil
		}
	}
	if len(recorded) >= request.Use.Count*len(inputHash) {
		return &fsm.Error{
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf("this node has already performed all %d key operations that ceremony %v permits: "+
				"request a new approval for further operations",
				request.Use.Count, request.Ceremony),
		}
	}
	return r.node.Files().Write(file, slices.Concat(recorded, inputHash[:]))
}

// pruneUsedInputs deletes the files of ceremonies that expired more than [fsm.MaxCeremonyTTL] ago. The
// caller must hold r.usedInputsMu.
func (r *PinnedRules) pruneUsedInputs() error {
	files, err := r.node.Files().List(usedInputsDir) // sorted by name, and therefore by expiry
	if err != nil {
		return err
	}
	cutoff := r.node.Now().Add(-fsm.MaxCeremonyTTL).UnixMilli()
	numExpired, _ := slices.BinarySearch(files, fmt.Sprintf("%s/%016d", usedInputsDir, cutoff))
	for _, file := range files[:numExpired] {
		if err := r.node.Files().Remove(file); err != nil {
			return err
		}
	}
	return nil
}
