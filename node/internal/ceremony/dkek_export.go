package ceremony

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// This file implements the export of the DKEK to share files, from which a SmartCard-HSM can load it.
//
// The ceremony request names a quorum: as many holders as the sharing's threshold. After the approval,
// a user calls [Manager.ExportShare] on each of them, saves the returned file, and confirms this with
// [Manager.RecordFileWritten]. Each file contains one holder's partial in encrypted form, and the XOR
// of the partials is the DKEK. No share passes from one node to another.

// OpenDKEKExport opens an export of the DKEK. options.Holders is the quorum that writes the files. If
// it is empty, the quorum consists of the first holders that are members and can read their shares.
func (m *Manager) OpenDKEKExport(ctx context.Context, options Options) (*Info, error) {
	// Open calls fill to set the fields of the request that are specific to an export.
	fill := func(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		source, ok := view.ProvenSharing()
		if !ok {
			return local.NoDKEKError(view)
		}
		threshold := source.Plan.Threshold
		req.Source = source.Ref()
		req.Quorum = sortedNodeIDs(options.Holders)

		if len(req.Quorum) == 0 {
			for _, holder := range m.queryAvailableHolders(ctx, source) {
				if _, isMember := view.Member(holder.Node); isMember && len(req.Quorum) < threshold {
					req.Quorum = append(req.Quorum, holder.Node)
				}
			}
			if len(req.Quorum) < threshold {
				return local.TooFewSharesError(len(req.Quorum), threshold)
			}
		}
		if len(req.Quorum) != threshold {
			return &fsm.Error{Code: fsm.BadRequest, Message: fmt.Sprintf(
				"%s specified, but the export requires exactly %d, which is the DKEK's threshold",
				words.Count(len(req.Quorum), "share holder was", "share holders were"), threshold)}
		}
		return nil
	}
	return m.Open(ctx, fsm.CeremonyExport, options, fill)
}

// ExportShare returns the ID of the open export and the contents of this node's share file, which
// is its partial encrypted under key. The key is derived from a password that the node never sees
// (see [keyblob.NewShareKey]). The caller must wipe key.
//
// The release is recorded before the file is produced. If the node has audit sinks (destinations for its
// audit records), they also record that caller has fetched the file. While the export is open, ExportShare
// can be called again until this node's file is recorded with [Manager.RecordFileWritten].
func (m *Manager) ExportShare(
	ctx context.Context, caller local.Caller, key *hsm.Secret,
) (fsm.CeremonyID, []byte, error) {
	if key.Len() != keyblob.ShareKeySize {
		return fsm.CeremonyID{}, nil, &fsm.Error{
			Code: fsm.BadRequest,
			Message: fmt.Sprintf(
				"malformed request: the key that encrypts a share file must be %d bytes long", keyblob.ShareKeySize),
		}
	}
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return fsm.CeremonyID{}, nil, err
	}
	verified, err := m.authoriseShareExport(view)
	if err != nil {
		return fsm.CeremonyID{}, nil, err
	}
	id := verified.Request.Ceremony
	ownShare, sharing, err := m.unsealShareToRelease(view, verified, fsm.ReleaseExport)
	if err != nil {
		return id, nil, err
	}
	defer ownShare.Wipe()

	// The file is not sent to another node, so this node records itself as the recipient.
	release := share.Release{
		Ceremony:  id,
		Open:      verified.RequestHash,
		Recipient: m.node.CurrentKey().Holder(m.node.ID()),
		Purpose:   fsm.ReleaseExport,
		Epoch:     verified.Request.Source.Epoch,
		Attempt:   verified.Request.Source.Attempt,
		Time:      m.node.Now().UnixMilli(),
	}
	if err := m.commitAndJournalRelease(ctx, verified, release); err != nil {
		return id, nil, err
	}

	partial, err := dkek.ComputePartial(sharing, verified.Request.Quorum, ownShare)
	if err != nil {
		return id, nil, err
	}
	defer partial.Wipe()
	file, err := keyblob.SealShareWith(key, partial)
	if err != nil {
		return id, nil, err
	}
	m.node.Logger().Info("ceremony: share released into a file", "ceremony", id)
	file, err = m.auditFileFetch(ctx, caller, "share.fetch", m.node.Name(), id, file)
	return id, file, err
}

// authoriseShareExport finds the open export in which this node takes part, and checks that the
// node may now produce its share file. It verifies the approvals against this node's pinned
// operators, and checks the expiry against this node's clock as well as the log time.
func (m *Manager) authoriseShareExport(view *fsm.View) (*approval.VerifiedCeremony, error) {
	node := m.node
	for row := range view.OpenCeremonies() {
		if row.Kind != fsm.CeremonyExport || !slices.Contains(row.Holders, node.ID()) {
			continue
		}
		if row.Approved == 0 { // not approved yet
			return nil, &fsm.Error{
				Code: fsm.WrongState,
				Message: fmt.Sprintf("export %v is still waiting for approvals: "+
					"try again after the operators approve it", row.ID),
			}
		}
		verified, err := m.pinnedOperators.VerifyCurrentApproval(view, row.ID)
		if err != nil {
			return nil, err
		}

		// A malicious leader can forge row, so the kind and the quorum are checked again in the
		// request that the operators signed.
		switch localTime := node.Now().UnixMilli(); {
		case verified.Request.Kind != fsm.CeremonyExport || !slices.Contains(verified.Request.Quorum, node.ID()):
			return nil, cause.WriterIsOtherNode.Wrap(&fsm.Error{Code: fsm.NotAllowed,
				Message: "the approved export does not include this node"}, row.ID)
		case max(view.Time(), localTime) > verified.Request.Expires:
			return nil, node.ExpiredError(view, "ceremony "+row.ID.String(), verified.Request.Expires)
		case row.Written()[node.ID()]: // Written returns the set of nodes that have recorded a file
			return nil, &fsm.Error{
				Code: fsm.Exists,
				Message: fmt.Sprintf("%s has already written its share file for this export (SHA-256 %v): keep it, "+
					"because this export cannot write it again",
					node.Name(), row.FileOf(node.ID())),
			}
		}
		return verified, nil
	}
	return nil, cause.ExportNotOpen.Wrap(local.NotFound("no open DKEK export includes %s", node.Name()))
}

// RecordFileWritten commits the SHA-256 of a file from this node, once the file has been saved. In
// an escrow, person names the file's owner. In an export, person is "". The call is idempotent.
func (m *Manager) RecordFileWritten(ctx context.Context, id fsm.CeremonyID, person string, fileHash dkek.Hash) error {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return err
	}
	// A caller that has missed the response retries, although its file is already recorded. The state
	// machine would reject a second record, and the caller would then discard the only valid file. A retry
	// therefore proposes nothing, and succeeds as soon as the first record has been audited.
	//
	// FileBy returns the recorded hash, or zero if there is none.
	if row, ok := view.Ceremony(id); ok && row.FileBy(m.node.ID(), person) == fileHash && fileHash != (dkek.Hash{}) {
		return m.node.AwaitAudit(ctx)
	}

	signed, err := fsm.SignStatement(m.node.CurrentKey().Signer, fsm.DomainFile, &fsm.FileStatement{
		Cluster:  m.node.ClusterID(),
		Ceremony: id,
		Node:     m.node.ID(),
		FileHash: fileHash,
		Person:   person,
	})
	if err != nil {
		return err
	}
	if err := m.node.Failpoint(ctx, "file written"); err != nil {
		return err
	}
	_, err = m.node.ProposeAsSelf(ctx, &fsm.FileWritten{Signed: signed})
	return err
}

// stepDKEKExport is the [stepFunc] of an approved export: each node calls it repeatedly while the ceremony
// is open. It only reports progress until every holder in the quorum has recorded its file. The leader
// then closes the ceremony.
func (r *runner) stepDKEKExport(ctx context.Context, _ *fsm.View, row *fsm.Ceremony, req *fsm.CeremonyRequest) error {
	written := row.Written()
	switch {
	case slices.Contains(req.Quorum, r.node.ID()) && !written[r.node.ID()]:
		r.setActivity("waiting for the share file to be saved: " + hints.For(cause.ShareFileUnsaved))
	case len(written) < len(req.Quorum):
		r.setActivity("waiting for the other holders' files")
	case r.node.IsLeader():
		return r.closeCeremony(ctx, fsm.OutcomeSuccess, "")
	}
	return nil
}
