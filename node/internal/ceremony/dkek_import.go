package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file implements the two ceremonies that read the DKEK from share files. An import is a variant
// of the create ceremony, which brings an existing DKEK into a new cluster instead of generating one.
// A reshare from files restores the shares of a cluster that has too few of them left.
//
// Each share file contains a value of the same size as the DKEK, and the XOR of all values is the
// DKEK. The ceremony request states how many files are entered at which nodes, and those nodes are
// the dealers. After the approval, a user calls [Manager.EnterShares] on each dealer, which deals
// the XOR of its values. From there, the ceremony continues like any other create or reshare.

// An ImportPart states how many share files are to be entered at one node.
type ImportPart struct {
	Node  dkek.NodeID
	Files int // from 1 to fsm.MaxShareFiles
}

// OpenDKEKImport opens a create that imports the DKEK from share files. kcv is the check value that
// the DKEK must have. It is required, because any subset of the files also yields a DKEK.
func (m *Manager) OpenDKEKImport(
	ctx context.Context, parts []ImportPart, kcv dkek.KCV, options Options,
) (*Info, error) {
	if err := validateImportParts(m.node.View(), parts); err != nil {
		return nil, err
	}
	if kcv == (dkek.KCV{}) {
		return nil, local.BadRequest("kcv: specify the DKEK's key check value, " +
			"without which a missing or wrong share file cannot be detected")
	}
	return m.openImport(ctx, parts, kcv, options)
}

// openImport opens the ceremony of [Manager.OpenDKEKImport], whose arguments have been validated.
func (m *Manager) openImport(ctx context.Context, parts []ImportPart, kcv dkek.KCV, options Options) (*Info, error) {
	// Open calls fill to set the fields of the request that are specific to an import.
	fill := func(_ context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		if _, hasDKEK := view.ProvenSharing(); hasDKEK {
			return &fsm.Error{
				Code:    fsm.WrongState,
				Message: "the cluster already has a DKEK: a different DKEK can only be imported into a new cluster",
			}
		}
		plan, err := newDealingPlan(view, options)
		if err != nil {
			return err
		}
		plan.KCV = kcv
		// The origin records how the DKEK came to be shared, and therefore who may have known it.
		plan.Origin = dkek.Imported
		if plan.Threshold == 1 {
			plan.Origin = dkek.Single // each holder alone has the whole DKEK
		}
		req.Plan = plan
		return setShareFileDealers(view, req, parts)
	}
	return m.Open(ctx, fsm.CeremonyCreate, options, fill)
}

// importedKCV returns the check value that req specifies for an imported DKEK. It returns zero if
// req is not an import of a DKEK, or specifies no check value.
func importedKCV(req *fsm.CeremonyRequest) dkek.KCV {
	if req.Kind != fsm.CeremonyCreate || len(req.Files) == 0 {
		return dkek.KCV{}
	}
	return req.Plan.KCV
}

// OpenReshareFromFiles opens a reshare that deals from share files instead of the holders' shares.
// The files must yield the cluster's current DKEK.
func (m *Manager) OpenReshareFromFiles(ctx context.Context, parts []ImportPart, options Options) (*Info, error) {
	if err := validateImportParts(m.node.View(), parts); err != nil {
		return nil, err
	}

	fill := func(_ context.Context, view *fsm.View, req *fsm.CeremonyRequest) error {
		source, ok := view.ProvenSharing()
		if !ok {
			return local.NoDKEKError(view)
		}
		// The files show that the DKEK exists outside the cluster. Typed ("typed in") therefore returns the
		// origin Imported, unless the origin is Single (one holder has had the whole DKEK), which is permanent.
		origin := source.Plan.Origin.Typed()
		plan, err := planNextSharing(view, source, origin, options)
		if err != nil {
			return err
		}
		req.Plan = plan
		req.Source = source.Ref()
		return setShareFileDealers(view, req, parts)
	}
	return m.Open(ctx, fsm.CeremonyReshare, options, fill)
}

// validateImportParts checks the form of parts, so that a malformed request fails before any member
// has generated a key for the ceremony. view only supplies the names for error messages.
func validateImportParts(view *fsm.View, parts []ImportPart) error {
	if len(parts) == 0 {
		return local.BadRequest("at: specify the nodes on which the share files will be entered")
	}
	for i, part := range parts {
		if part.Files < 1 || part.Files > fsm.MaxShareFiles {
			return local.BadRequest("the number of share files at %s must be between 1 and %d",
				local.MemberName(view, part.Node), fsm.MaxShareFiles)
		}
		if slices.ContainsFunc(parts[:i], func(other ImportPart) bool { return other.Node == part.Node }) {
			return local.BadRequest("node %s is listed twice: list it once, with its total number of share files",
				local.MemberName(view, part.Node))
		}
	}
	return nil
}

// setShareFileDealers makes the nodes in parts the dealers of req.Plan, in order of ID, and lists
// their numbers of files in req.Files in the same order.
func setShareFileDealers(view *fsm.View, req *fsm.CeremonyRequest, parts []ImportPart) error {
	parts = slices.SortedFunc(slices.Values(parts), func(a, b ImportPart) int {
		return bytes.Compare(a.Node[:], b.Node[:])
	})
	for _, part := range parts {
		member, ok := view.Member(part.Node)
		if !ok {
			return &fsm.Error{
				Code:    fsm.NotFound,
				Message: fmt.Sprintf("cannot enter share files on node %v, which is not a member", part.Node),
			}
		}
		req.Plan.Dealers = append(req.Plan.Dealers, member.Holder())
		req.Files = append(req.Files, part.Files)
	}
	return nil
}

// EnterShares deals the decrypted contents of this node's share files in the open import or reshare
// from files, and returns the ID of that ceremony. There must be exactly as many shares as the
// operators approved for this node. The caller must wipe them.
//
// The resulting sub-shares, one for each holder, are stored only in memory. EnterShares then wakes the
// runner, the goroutine that performs this node's part in the ceremony. The runner commits the dealing
// (the public commitments to the sub-shares), possibly after EnterShares has returned.
func (m *Manager) EnterShares(ctx context.Context, shares []*dkek.Secret) (fsm.CeremonyID, error) {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	row, req, err := m.findShareFileCeremony(view)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	refuse := func(code fsm.Code, format string, args ...any) (fsm.CeremonyID, error) {
		return row.ID, &fsm.Error{Code: code, Message: fmt.Sprintf(format, args...)}
	}

	if row.Approved == 0 { // not approved yet
		return refuse(fsm.WrongState,
			"ceremony %v is still waiting for approvals: enter the shares after the operators approve it", row.ID)
	}
	verified, err := m.pinnedOperators.VerifyCurrentApproval(view, row.ID)
	if err != nil {
		return row.ID, err
	}
	if localTime := m.node.Now().UnixMilli(); max(view.Time(), localTime) > req.Expires {
		return row.ID, m.node.ExpiredError(view, "ceremony "+row.ID.String(), req.Expires)
	}
	if want := req.Files[req.Plan.DealerIndex(m.node.ID())]; len(shares) != want {
		return refuse(fsm.BadRequest, "received %s for %s, but %s approved: pass all of this node's files together",
			words.Count(len(shares), "share"), m.node.Name(), words.Count(want, "was", "were"))
	}

	combined, err := dkek.CombineXORShares(shares)
	if errors.Is(err, dkek.Duplicate) {
		return refuse(fsm.BadRequest, "the same share was entered twice: pass each share file once")
	}
	if errors.Is(err, dkek.AllZero) {
		return refuse(fsm.BadRequest, "the shares cancel each other out: pass the files of a single DKEK, once each")
	}
	if err != nil {
		return refuse(fsm.BadRequest, "malformed request: each share must be %d bytes long", dkek.Size)
	}
	defer combined.Wipe()

	// If this node is the only dealer, combined is the whole DKEK, and a known check value exposes a
	// wrong file now. With several dealers, that is not possible until the new shares are tested in devices.
	canCheckKCV := len(req.Plan.Dealers) == 1 && req.Plan.KCV != (dkek.KCV{})
	if canCheckKCV && dkek.KCVOf(combined) != req.Plan.KCV {
		return refuse(fsm.Conflict,
			"the shares yield key check value %v, but %v was approved: "+
				"a share is missing or belongs to another DKEK; check the files and enter them again",
			dkek.KCVOf(combined), req.Plan.KCV)
	}

	if err := m.dealEnteredSecret(view, verified, combined); err != nil {
		return row.ID, err
	}
	m.ensureRunner(row.ID).wake()
	return row.ID, nil
}

// findShareFileCeremony returns the open ceremony in which this node deals from share files, and its
// request. It does not verify the approvals.
func (m *Manager) findShareFileCeremony(view *fsm.View) (*fsm.Ceremony, *fsm.CeremonyRequest, error) {
	for row := range view.OpenCeremonies() {
		req, err := fsm.ParseCeremonyRequest(row.Open)
		if err == nil && len(req.Files) > 0 && req.Plan.DealerIndex(m.node.ID()) >= 0 {
			return row, req, nil
		}
	}

	description, kind := "import", cause.NoImportOpen
	if _, hasDKEK := view.ProvenSharing(); hasDKEK {
		description, kind = "reshare from share files", cause.NoReshareOpen
	}
	name := m.node.Name()
	return nil, nil, kind.Wrap(local.NotFound("no open %s expects shares at %s", description, name), name)
}

// dealEnteredSecret splits the XOR of the entered shares into sub-shares, and stores them for the
// runner. It returns an error if the new sharing is missing from view, or if this node has already dealt
// in the ceremony: a dealing cannot be replaced.
func (m *Manager) dealEnteredSecret(view *fsm.View, verified *approval.VerifiedCeremony, secret *dkek.Secret) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	sharing, ok := view.Sharing(verified.Request.Plan.Epoch, verified.Request.Plan.Attempt)
	if !ok || hasDealingFrom(sharing, m.node.ID()) || m.dealtSubShares[verified.Request.Ceremony] != nil {
		message := m.node.Name() + " already has its shares for this ceremony, and they cannot be entered again"
		return cause.SharesEntered.Wrap(&fsm.Error{Code: fsm.Exists, Message: message}, verified.Request.Ceremony)
	}
	subShares, err := dkek.Deal(verified.Request.Plan, m.node.ID(), secret)
	if err != nil {
		return err
	}
	m.dealtSubShares[verified.Request.Ceremony] = subShares
	return nil
}

// needsShareFiles reports whether this node, which must be a dealer, is still waiting for its share
// files to be entered.
func (r *runner) needsShareFiles(req *fsm.CeremonyRequest, sharing *fsm.SharingRow) bool {
	return len(req.Files) > 0 && !hasDealingFrom(sharing, r.node.ID()) && r.manager.subSharesFor(r.id) == nil
}

// hasDealingFrom reports whether the dealer's dealing is recorded in sharing.
func hasDealingFrom(sharing *fsm.SharingRow, dealer dkek.NodeID) bool {
	return slices.ContainsFunc(sharing.Dealings, func(d dkek.Dealing) bool { return d.Dealer == dealer })
}
