package ceremony

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// OpenDKEKExport is Node.OpenExport.
func (c *Manager) OpenDKEKExport(ctx context.Context, options Options) (*Info, error) {
	if err := c.node.AwaitKindSupport(ctx, fsm.KindFileWritten, "an export of the DKEK"); err != nil {
		return nil, err
	}
	return c.Open(ctx, fsm.CeremonyExport, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		source, ok := view.ProvenSharing()
		if !ok {
			return local.NoDKEKError(view)
		}
		t := source.Plan.Threshold
		o.Source, o.Quorum = source.Ref(), sortedNodeIDs(options.Holders)
		if len(o.Quorum) == 0 {
			for _, h := range c.queryAvailableHolders(ctx, source) {
				if _, ok := view.Member(h.Node); ok && len(o.Quorum) < t {
					o.Quorum = append(o.Quorum, h.Node)
				}
			}
			if len(o.Quorum) < t {
				return local.TooFewSharesError(len(o.Quorum), t)
			}
		}
		if len(o.Quorum) != t {
			return &fsm.Error{Code: fsm.BadRequest, Message: fmt.Sprintf("%s named, and it takes %d: name just as many",
				words.Count(len(o.Quorum), "holder is", "holders are"), t)}
		}
		return nil
	})
}

// ExportShare is Node.ExportShare.
func (c *Manager) ExportShare(
	ctx context.Context, caller local.Caller, key *hsm.Secret,
) (fsm.CeremonyID, []byte, error) {
	if key.Len() != keyblob.ShareKeySize {
		return fsm.CeremonyID{}, nil, &fsm.Error{Code: fsm.BadRequest, Message: fmt.Sprintf("a share key has %d bytes", keyblob.ShareKeySize)}
	}
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return fsm.CeremonyID{}, nil, err
	}
	a, err := c.authoriseShareExport(view)
	if err != nil {
		return fsm.CeremonyID{}, nil, err
	}
	id := a.Request.Ceremony
	bundle, sharing, err := c.unsealShareToRelease(view, a, fsm.ReleaseExport)
	if err != nil {
		return id, nil, err
	}
	defer bundle.Wipe()
	note := share.Release{
		Ceremony: id, Open: a.RequestHash, Recipient: c.node.CurrentKey().Holder(c.node.ID()), Purpose: fsm.ReleaseExport,
		Epoch: a.Request.Source.Epoch, Attempt: a.Request.Source.Attempt, Time: c.node.Now().UnixMilli(),
	}
	if err := c.commitAndJournalRelease(ctx, a, note); err != nil {
		return id, nil, err
	}
	partial, err := dkek.ComputePartial(sharing, a.Request.Quorum, bundle)
	if err != nil {
		return id, nil, err
	}
	defer partial.Wipe()
	file, err := keyblob.SealShareWith(key, partial)
	if err != nil {
		return id, nil, err
	}
	c.node.Logger().Info("ceremony: share released into a file", "ceremony", id)
	file, err = c.auditFileFetch(ctx, caller, "share.fetch", c.node.Name(), id, file)
	return id, file, err
}

// authoriseShareExport checks whether this node may write a share file now. It relies on the node's own
// pins and clock, and on the exact bytes that operators signed.
func (c *Manager) authoriseShareExport(view *fsm.View) (*approval.VerifiedCeremony, error) {
	n := c.node
	for row := range view.OpenCeremonies() {
		if row.Kind != fsm.CeremonyExport || !slices.Contains(row.Holders, n.ID()) {
			continue
		}
		if row.Approved == 0 {
			return nil, &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("export %v waits for approvals", row.ID)}
		}
		a, err := c.pinnedOperators.VerifyCurrentApproval(view, row.ID)
		if err != nil {
			return nil, err
		}
		switch own := n.Now().UnixMilli(); {
		case a.Request.Kind != fsm.CeremonyExport || !slices.Contains(a.Request.Quorum, n.ID()):
			return nil, &fsm.Error{Code: fsm.NotAllowed, Message: "the operators approved no file of this node's"}
		case max(view.Time(), own) > a.Request.Expires:
			return nil, n.ExpiredError(view, "ceremony "+row.ID.String(), a.Request.Expires)
		case row.Written()[n.ID()]:
			return nil, &fsm.Error{
				Code:    fsm.Exists,
				Message: fmt.Sprintf("%s has recorded its file in this export already, with SHA-256 %v: keep that one", n.Name(), row.FileOf(n.ID())),
			}
		}
		return a, nil
	}
	return nil, &fsm.Error{Code: fsm.NotFound, Message: "no export is open that " + n.Name() + " has a part in: an operator opens one: nodectl dkek export"}
}

// RecordFileWritten records a file of an export, or a person's of an escrow.
func (c *Manager) RecordFileWritten(ctx context.Context, id fsm.CeremonyID, person string, file dkek.Hash) error {
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if row, ok := view.Ceremony(id); ok && row.FileBy(c.node.ID(), person) == file && file != (dkek.Hash{}) {
		return c.node.AwaitAudit(ctx)
	}
	signed, err := fsm.SignStatement(c.node.CurrentKey().Signer, fsm.DomainFile, &fsm.FileStatement{
		Cluster: c.node.ClusterID(), Ceremony: id, Node: c.node.ID(), FileHash: file, Person: person,
	})
	if err != nil {
		return err
	}
	if err := c.node.Failpoint(ctx, "file written"); err != nil {
		return err
	}
	_, err = c.node.ProposeAsSelf(ctx, &fsm.FileWritten{Signed: signed})
	return err
}

// stepDKEKExport waits for the holders' files. The leader closes when all are written.
func (r *runner) stepDKEKExport(ctx context.Context, _ *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
	written := row.Written()
	switch {
	case slices.Contains(open.Quorum, r.node.ID()) && !written[r.node.ID()]:
		r.setActivity("waiting for its file: on this node, nodectl dkek export FILE")
	case len(written) < len(open.Quorum):
		r.setActivity("waiting for the other holders' files")
	case r.node.IsLeader():
		return r.closeCeremony(ctx, fsm.OutcomeSuccess, "")
	}
	return nil
}
