package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// ImportPart is how many share files are typed in at a node.
type ImportPart struct {
	Node  dkek.NodeID
	Files int
}

// OpenDKEKImport is Node.OpenImport.
func (c *Manager) OpenDKEKImport(ctx context.Context, parts []ImportPart, kcv dkek.KCV, options Options) (*Info, error) {
	if err := validateImportParts(c.node.View(), parts); err != nil {
		return nil, err
	}
	if err := c.node.AwaitKindSupport(ctx, fsm.KindFileWritten, "an import of a DKEK"); err != nil { // it brought share files
		return nil, err
	}
	return c.Open(ctx, fsm.CeremonyCreate, options, func(_ context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		if _, ok := view.ProvenSharing(); ok {
			return &fsm.Error{Code: fsm.WrongState, Message: "there is a DKEK already: another one is imported into a new cluster"}
		}
		plan, err := newDealingPlan(view, options)
		if err != nil {
			return err
		}
		plan.Origin, plan.KCV = dkek.Imported, kcv
		if plan.Threshold == 1 {
			plan.Origin = dkek.Single
		}
		o.Plan = plan
		return setShareFileDealers(view, o, parts)
	})
}

// importedKCVSince is the command version from which all members read PrepareRequest.ImportedKCV.
const importedKCVSince = 12

// importedKCV returns the check value that the import of a DKEK names, and zero for any other ceremony.
func importedKCV(o *fsm.CeremonyRequest) dkek.KCV {
	if o.Kind != fsm.CeremonyCreate || len(o.Files) == 0 {
		return dkek.KCV{}
	}
	return o.Plan.KCV
}

// OpenReshareFromFiles is Node.OpenReshareFrom.
func (c *Manager) OpenReshareFromFiles(ctx context.Context, parts []ImportPart, options Options) (*Info, error) {
	if err := validateImportParts(c.node.View(), parts); err != nil {
		return nil, err
	}
	if err := c.node.AwaitKindSupport(ctx, fsm.KindFileWritten, "a reshare from share files"); err != nil { // it brought share files
		return nil, err
	}
	return c.Open(ctx, fsm.CeremonyReshare, options, func(_ context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		source, ok := view.ProvenSharing()
		if !ok {
			return local.NoDKEKError(view)
		}
		plan, err := planNextSharing(view, source, source.Plan.Origin.Typed(), options)
		if err != nil {
			return err
		}
		o.Plan, o.Source = plan, source.Ref()
		return setShareFileDealers(view, o, parts)
	})
}

// validateImportParts refuses parts that no state accepts, before any member prepares for the ceremony.
func validateImportParts(view *fsm.View, parts []ImportPart) error {
	if len(parts) == 0 {
		return local.BadRequest("at: name the nodes at which share files are typed in")
	}
	for i, part := range parts {
		if part.Files < 1 || part.Files > fsm.MaxShareFiles {
			return local.BadRequest("files at %s: want 1 to %d", local.MemberName(view, part.Node), fsm.MaxShareFiles)
		}
		if slices.ContainsFunc(parts[:i], func(other ImportPart) bool { return other.Node == part.Node }) {
			return local.BadRequest("%s is named twice", local.MemberName(view, part.Node))
		}
	}
	return nil
}

// setShareFileDealers sets the plan's dealers: the nodes at which shares are typed in.
func setShareFileDealers(view *fsm.View, o *fsm.CeremonyRequest, parts []ImportPart) error {
	parts = slices.SortedFunc(slices.Values(parts), func(a, b ImportPart) int { return bytes.Compare(a.Node[:], b.Node[:]) })
	for _, part := range parts {
		m, ok := view.Member(part.Node)
		if !ok {
			return &fsm.Error{Code: fsm.NotFound, Message: fmt.Sprintf("node %v, at which shares are to be typed in, is not a member", part.Node)}
		}
		o.Plan.Dealers, o.Files = append(o.Plan.Dealers, m.Holder()), append(o.Files, part.Files)
	}
	return nil
}

// EnterShares is Node.EnterShares.
func (c *Manager) EnterShares(ctx context.Context, shares []*dkek.Secret) (fsm.CeremonyID, error) {
	view, err := c.node.LatestView(ctx)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	row, open, err := c.findShareFileCeremony(view)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	refuse := func(code fsm.Code, format string, args ...any) (fsm.CeremonyID, error) {
		return row.ID, &fsm.Error{Code: code, Message: fmt.Sprintf(format, args...)}
	}
	if row.Approved == 0 {
		return refuse(fsm.WrongState, "ceremony %v waits for approvals: enter the shares when operators have approved it", row.ID)
	}
	a, err := c.pinnedOperators.VerifyCurrentApproval(view, row.ID)
	if err != nil {
		return row.ID, err
	}
	if own := c.node.Now().UnixMilli(); max(view.Time(), own) > open.Expires {
		return row.ID, c.node.ExpiredError(view, "ceremony "+row.ID.String(), open.Expires)
	}
	if want := open.Files[open.Plan.DealerIndex(c.node.ID())]; len(shares) != want {
		return refuse(fsm.BadRequest, "%s for %s, and %s approved: give all of this node's at once",
			words.Count(len(shares), "share"), c.node.Name(), words.Count(want, "was", "were"))
	}
	whole, err := dkek.CombineXORShares(shares)
	if errors.Is(err, dkek.Duplicate) {
		return refuse(fsm.BadRequest, "the same share twice: give each share file once")
	}
	if errors.Is(err, dkek.AllZero) {
		return refuse(fsm.BadRequest, "the shares cancel each other out: give those of one DKEK, each once")
	}
	if err != nil {
		return refuse(fsm.BadRequest, "a share has %d bytes", dkek.Size)
	}
	defer whole.Wipe()
	if plan := open.Plan; len(plan.Dealers) == 1 && plan.KCV != (dkek.KCV{}) && dkek.KCVOf(whole) != plan.KCV {
		return refuse(fsm.Conflict, "check value %v, and %v was approved: a share is missing, or is of another DKEK", dkek.KCVOf(whole), plan.KCV)
	}
	if err := c.dealEnteredSecret(view, a, whole); err != nil {
		return row.ID, err
	}
	c.ensureRunner(row.ID).wake()
	return row.ID, nil
}

// findShareFileCeremony finds the open import, or reshare from share files, that takes shares at this
// node.
func (c *Manager) findShareFileCeremony(view *fsm.View) (*fsm.Ceremony, *fsm.CeremonyRequest, error) {
	for row := range view.OpenCeremonies() {
		open, err := fsm.ParseCeremonyRequest(row.Open)
		if err == nil && len(open.Files) > 0 && open.Plan.DealerIndex(c.node.ID()) >= 0 {
			return row, open, nil
		}
	}
	what, command := "import", "import"
	if _, ok := view.ProvenSharing(); ok {
		what, command = "reshare from share files", "reshare"
	}
	return nil, nil, &fsm.Error{Code: fsm.NotFound, Message: fmt.Sprintf(
		"no open %s takes shares at %s: an operator must open one: nodectl dkek %s --at %[2]s", what, c.node.Name(), command)}
}

// dealEnteredSecret deals what was typed in, once.
func (c *Manager) dealEnteredSecret(view *fsm.View, a *approval.VerifiedCeremony, s *dkek.Secret) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	row, ok := view.Sharing(a.Request.Plan.Epoch, a.Request.Plan.Attempt)
	if !ok || hasDealingFrom(row, c.node.ID()) || c.dealtSubShares[a.Request.Ceremony] != nil {
		return &fsm.Error{Code: fsm.Exists, Message: c.node.Name() + " has got its shares for this ceremony already"}
	}
	dealt, err := dkek.Deal(a.Request.Plan, c.node.ID(), s)
	if err != nil {
		return err
	}
	c.dealtSubShares[a.Request.Ceremony] = dealt
	return nil
}

// needsShareFiles reports whether this node is a dealer that waits for shares to be typed in.
func (r *runner) needsShareFiles(open *fsm.CeremonyRequest, sharing *fsm.SharingRow) bool {
	return len(open.Files) > 0 && !hasDealingFrom(sharing, r.node.ID()) && r.manager.subSharesFor(r.id) == nil
}

func hasDealingFrom(sharing *fsm.SharingRow, dealer dkek.NodeID) bool {
	return slices.ContainsFunc(sharing.Dealings, func(d dkek.Dealing) bool { return d.Dealer == dealer })
}
