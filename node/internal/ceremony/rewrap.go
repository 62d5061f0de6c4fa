package ceremony

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A rewrap is the second step of a rekey. The holders have dealt a new DKEK, and each key version now
// needs a blob (a wrapped key) under it.
//
// Two members do the work. Each gathers shares of both the former and the new DKEK, and combines them
// in its host's memory. The writer computes the new blobs and commits them. The checker then computes
// them again and compares, so that a single faulty or malicious member cannot corrupt the keys. This
// works because rewrapping is deterministic. In a cluster of one member, the writer is also the
// checker.

const (
	// maxRewrapBatchBytes limits the size of the items in one [fsm.Rewrapped] command, so that the
	// command stays below [fsm.MaxCommandBytes].
	maxRewrapBatchBytes = 60 << 10

	// rewrapItemOverhead is the number of bytes that are budgeted for each item in addition to its blob.
	rewrapItemOverhead = 72

	// maxListedVersions limits how many key versions the outcome of a failed rewrap lists by name.
	maxListedVersions = 5
)

// hostDeviceInfo is a placeholder. A node that receives shares in a ceremony signs statements that name
// the device into which it loads them, but a rewrap uses no device.
var hostDeviceInfo = hsm.Info{Kind: devicekind.Host, Serial: inMemorySerial}

// OpenRewrap opens a rewrap with the given writer and checker, whose hosts will see both DKEKs and
// every key. If either ID is zero, a member is chosen as described for [Manager.selectRewrapHosts].
func (m *Manager) OpenRewrap(ctx context.Context, writer, checker dkek.NodeID, options Options) (*Info, error) {
	// fill sets the fields of the request that are specific to a rewrap, and returns the members that
	// are to receive shares.
	fill := func(ctx context.Context, view *fsm.View, request *fsm.CeremonyRequest) ([]dkek.NodeID, error) {
		former, ok := view.FormerSharing()
		if !ok || !view.RewrapDue() {
			return nil, local.WrongState("no keys need to be rewrapped under a new DKEK")
		}
		if err := m.checkRewrapShares(ctx, view); err != nil {
			return nil, err
		}
		hosts, err := m.selectRewrapHosts(view, writer, checker)
		if err != nil {
			return nil, err
		}

		current, _ := view.ProvenSharing() // the sharing of the new DKEK
		request.Source = current.Ref()
		request.Rewrap = &fsm.RewrapTerms{Former: former.Ref(), Writer: hosts[0]}
		return sortedNodeIDs(hosts), nil
	}
	return m.openWithRecipients(ctx, fsm.CeremonyRewrap, options, fill)
}

// checkRewrapShares queries the holders, and returns an error if too few shares of either DKEK are
// available. view must have a former DKEK.
func (m *Manager) checkRewrapShares(ctx context.Context, view *fsm.View) *fsm.Error {
	current, _ := view.ProvenSharing()
	former, _ := view.FormerSharing()
	if available := len(m.queryAvailableHolders(ctx, former)); available < former.Plan.Threshold {
		return &fsm.Error{
			Code: fsm.WrongState,
			Message: fmt.Sprintf("not enough shares of the former DKEK: %s available, but the threshold is %d: %s",
				words.Count(available, "holder is", "holders are"), former.Plan.Threshold,
				m.shareShortageAdvice(ctx)),
		}
	}
	return m.checkSharesAvailable(ctx, current)
}

// selectRewrapHosts returns the writer followed by the checker. In a cluster of one member, it returns
// only this node.
//
// A zero writer or checker is replaced by a reachable member whose host sees the keys in a rekey anyway: one that has a
// software device, or else one with "scratch: memory". Any other member must be named explicitly.
func (m *Manager) selectRewrapHosts(view *fsm.View, writer, checker dkek.NodeID) ([]dkek.NodeID, *fsm.Error) {
	var unspecified dkek.NodeID
	singleMember := view.Count(fsm.TableMembers) == 1
	isCheckerAllowed := checker != writer
	if singleMember {
		isCheckerAllowed = checker == writer // the only member checks its own work
	}
	if checker != unspecified && !isCheckerAllowed {
		return nil, &fsm.Error{Code: fsm.BadRequest, Message: "the checker and the writer must be different members: " +
			"specify another node with --checker"}
	}

	hosts := []dkek.NodeID{writer, checker}
	if singleMember {
		hosts = hosts[:1]
	}
	for _, id := range hosts {
		if id != unspecified && !m.node.CanParticipate(id) {
			return nil, &fsm.Error{
				Code: fsm.WrongState,
				Message: local.MemberName(view, id) +
					" does not respond, so it cannot rewrap keys: specify another member",
			}
		}
	}

	// Choose a member for each role that the caller left unspecified.
	var withSoftware, withMemory []dkek.NodeID
	for _, member := range local.SortedMembers(view) {
		switch {
		case member.Device == nil || !m.node.CanParticipate(member.ID) || slices.Contains(hosts, member.ID):
		case devicekind.Named(member.Device.Kind).Software:
			withSoftware = append(withSoftware, member.ID)
		case member.Settings != nil && member.Settings.ScratchInMemory:
			withMemory = append(withMemory, member.ID)
		}
	}
	for _, id := range slices.Concat(withSoftware, withMemory) {
		if vacancy := slices.Index(hosts, unspecified); vacancy >= 0 {
			hosts[vacancy] = id
		}
	}
	if singleMember {
		hosts[0] = m.node.ID() // there is no other member, whatever device this one has
	}
	if slices.Contains(hosts, unspecified) {
		refusal := &fsm.Error{
			Code:    fsm.WrongState,
			Message: "too few members with a software device respond to rewrap the keys",
		}
		return nil, refusal.WithCause(cause.RewrapHostsMissing)
	}
	return hosts, nil
}

// stepRewrap advances an approved rewrap. The runner calls it repeatedly, so it returns nil when it
// has to wait.
//
// The ceremony's recipients, which receive the shares, are the writer and the checker.
// The writer commits the new blobs, and then a signed report that it has finished. After that report,
// the checker verifies the blobs and commits its own report. In its next step it closes the ceremony.
func (r *runner) stepRewrap(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, request *fsm.CeremonyRequest,
) error {
	self, writer := r.node.ID(), request.Rewrap.Writer
	if !slices.Contains(row.Recipients, self) {
		r.setActivity("waiting for other nodes to rewrap and verify the keys")
		return nil
	}
	isWriter := self == writer
	isChecker := !isWriter || len(row.Recipients) == 1 // a sole recipient has both roles

	if r.hasReported(row) { // this node has finished its work on the blobs
		r.wipeSecrets()
		if !isChecker {
			r.setActivity("waiting for the checker node to verify the rewrapped keys")
			return nil
		}
		if view.RekeyCounts().NotRewrapped > 0 {
			// The checker saw no version without a new blob, so one has been added since. That happens
			// if a key is adopted: a restore had dropped it from the replicated state, and it was added
			// again from a device. Such a key is still wrapped under the former DKEK.
			return &approval.AbortError{Detail: "a key was adopted meanwhile: open it again"}
		}
		return r.closeCeremony(ctx, fsm.OutcomeSuccess, "" /* detail */)
	}
	if !isWriter && !HasReportFrom(row.Reports, writer) {
		r.setActivity("waiting for the writer node to rewrap the keys")
		return nil
	}

	verified, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err != nil {
		return err
	}
	doOwnPart := func(formerDKEK, newDKEK *keyblob.Keys) error {
		if err := r.node.Failpoint(ctx, "gathered"); err != nil {
			return err
		}
		if isWriter {
			if err := r.rewrapAndCommitBlobs(ctx, formerDKEK, newDKEK); err != nil {
				return err
			}
		}
		if isChecker {
			return r.verifyRewrappedBlobs(ctx, formerDKEK, newDKEK)
		}
		return nil
	}
	shareHolders, err := r.withBothDKEKs(ctx, view, verified, doOwnPart)
	if err != nil {
		return err
	}

	sharing, _ := view.Sharing(request.Source.Epoch, request.Source.Attempt) // withBothDKEKs has found it

	const isScratch = true // the node's own device was not used
	return r.commitReport(ctx, sharing, shareHolders, request.Source.KCV, hostDeviceInfo, isScratch)
}

// withBothDKEKs gathers shares of the former and the new DKEK, and passes both DKEKs to use. They are
// wiped when use returns. quorum lists the holders whose shares of the new DKEK were combined.
func (r *runner) withBothDKEKs(
	ctx context.Context, view *fsm.View, verified *approval.VerifiedCeremony,
	use func(formerDKEK, newDKEK *keyblob.Keys) error,
) (quorum []dkek.NodeID, err error) {
	// A DKEK exists only during the callback of withGatheredDKEK, so the two calls are nested. ReleaseFormer
	// selects the shares of the former DKEK, and ReleaseGather those of the new one.
	withFormer := func(formerDKEK *keyblob.Keys, _ []dkek.NodeID) error {
		withNew := func(newDKEK *keyblob.Keys, holders []dkek.NodeID) error {
			quorum = holders
			return use(formerDKEK, newDKEK)
		}
		return r.withGatheredDKEK(ctx, view, verified, fsm.ReleaseGather, withNew)
	}
	err = r.withGatheredDKEK(ctx, view, verified, fsm.ReleaseFormer, withFormer)
	return quorum, err
}

// failedVersions collects the key versions that could not be rewrapped or verified.
type failedVersions struct {
	count    int
	names    []string // the first maxListedVersions of them, as NAME@VERSION
	firstErr error
}

func (f *failedVersions) add(view *fsm.View, version *fsm.Version, err error) {
	f.count++
	if f.count == 1 {
		f.firstErr = err
	}
	if key, ok := view.KeyByID(version.Key); ok && len(f.names) < maxListedVersions {
		f.names = append(f.names, fmt.Sprintf("%s@%d", key.Name, version.N))
	}
}

// abortError returns an error that makes the ceremony fail, or nil if no version has failed. problem
// completes a message that begins like "3 key versions".
func (f *failedVersions) abortError(problem string) error {
	if f.count == 0 {
		return nil
	}
	return &approval.AbortError{Detail: fmt.Sprintf("%s %s: %s (%v)",
		words.Count(f.count, "key version"), problem, strings.Join(f.names, ", "), f.firstErr)}
}

// computeRewrappedBlob rewraps one key version, and reports whether the replicated state already has
// exactly that result. A version without a blob under the former DKEK counts as up to date.
func computeRewrappedBlob(
	version *fsm.Version, formerDKEK, newDKEK *keyblob.Keys,
) (item fsm.RewrappedBlob, upToDate bool, err error) {
	formerBlob := version.BlobUnder(formerDKEK.KCV())
	if formerBlob == nil {
		return item, true, nil
	}
	item.Version = version.Ref()
	if item.Blob, err = keyblob.Rewrap(formerDKEK, newDKEK, formerBlob); err != nil {
		return item, false, err
	}
	item.Wrapped = ciphertextHashAfterRewrap(version, item.Blob)
	blobMatches := bytes.Equal(item.Blob, version.BlobUnder(newDKEK.KCV()))
	hashMatches := bytes.Equal(item.Wrapped, version.WrappedHash())
	return item, blobMatches && hashMatches, nil
}

// ciphertextHashAfterRewrap returns the ciphertext hash to store with a version's new blob, or nil if the
// version stores none.
//
// The blob of a PKCS #11 token does not authenticate its key's type, so a short key, such as an AES-256 key,
// could be relabelled and imported again as an HMAC key. To detect that, an imported version can store a
// hash of its blob's ciphertext. The ciphertext changes with the DKEK, so the hash must be computed again.
func ciphertextHashAfterRewrap(version *fsm.Version, newBlob []byte) []byte {
	storedHash := version.WrappedHash()
	newHash := keyblob.ShortKeyHash(newBlob)
	// newHash is nil if the blob was converted, on import from a backup, to a format without such a hash.
	if storedHash == nil || newHash == nil {
		return storedHash
	}
	return newHash
}

// rewrapAndCommitBlobs does the writer's work. It commits, in batches, each new blob that is missing
// from the replicated state or differs from it. If some versions cannot be rewrapped, it completes the
// others and then returns an [approval.AbortError].
func (r *runner) rewrapAndCommitBlobs(ctx context.Context, formerDKEK, newDKEK *keyblob.Keys) error {
	var (
		failed  failedVersions
		cursor  fsm.VersionRef // the next batch starts after this version
		visited int            // the number of versions examined in all batches so far
	)
	for done := false; !done; {
		// Use a new view for each batch. An old one would keep all the replaced rows in memory.
		view := r.node.View()
		if err := r.checkStillLive(ctx, view); err != nil {
			return err
		}
		r.setActivity(fmt.Sprintf("rewrapping keys: %d of %d", visited, view.Count(fsm.TableVersions)))

		batch := &fsm.Rewrapped{Ceremony: r.id}
		batchStart := visited
		batchBytes := 0
		done = true // unless the batch fills up before the last version
		for version := range view.AllVersions(cursor) {
			batchBytes += len(version.Material.Blob) + rewrapItemOverhead
			if batchBytes > maxRewrapBatchBytes || visited-batchStart == fsm.MaxBatchItems {
				done = false // the batch is full
				break
			}
			cursor = version.Ref()
			visited++
			item, upToDate, err := computeRewrappedBlob(version, formerDKEK, newDKEK)
			if err != nil {
				failed.add(view, version, err)
			} else if !upToDate {
				batch.Items = append(batch.Items, item)
			}
		}
		if err := r.commitBlobBatch(ctx, batch); err != nil {
			return err
		}
	}
	return failed.abortError("cannot be rewrapped, and must be destroyed first (nodectl key delete --after 0s)")
}

// commitBlobBatch commits batch, unless it is empty.
func (r *runner) commitBlobBatch(ctx context.Context, batch *fsm.Rewrapped) error {
	if len(batch.Items) == 0 {
		return nil
	}
	// Without a timeout, a node that is cut off from the cluster would wait here with both DKEKs in
	// its memory.
	proposeCtx, cancel := local.WithProposeTimeout(ctx)
	defer cancel()
	if _, err := r.node.ProposeAsSelf(proposeCtx, batch); err != nil {
		return err
	}
	return r.node.Failpoint(ctx, "some blobs") // tests can pause or crash the node here
}

// verifyRewrappedBlobs does the checker's work. It computes every new blob again, and returns an
// [approval.AbortError] if any cannot be computed or differs from the one in the replicated state.
func (r *runner) verifyRewrappedBlobs(ctx context.Context, formerDKEK, newDKEK *keyblob.Keys) error {
	var failed failedVersions
	view := r.node.View()
	visited := 0
	for version := range view.AllVersions(fsm.VersionRef{} /* from the start */) {
		if visited%fsm.MaxBatchItems == 0 {
			if err := r.checkStillLive(ctx, r.node.View()); err != nil {
				return err
			}
			r.setActivity(fmt.Sprintf("verifying rewrapped keys: %d of %d", visited, view.Count(fsm.TableVersions)))
		}
		visited++
		if _, upToDate, err := computeRewrappedBlob(version, formerDKEK, newDKEK); !upToDate {
			failed.add(view, version, cmp.Or(err, errBlobMismatch))
		}
	}
	return failed.abortError(
		"not rewrapped correctly; the former blobs are untouched. Open it again with another writer")
}

var errBlobMismatch = errors.New("the checker computes another blob")

// checkStillLive returns an error if the ceremony is closed or has expired, or if ctx is done. Expiry
// is judged by the log time or by this node's clock, whichever is later.
func (r *runner) checkStillLive(ctx context.Context, view *fsm.View) error {
	if row, ok := view.Ceremony(r.id); !ok || !row.Live(max(view.Time(), r.node.Now().UnixMilli())) {
		return fmt.Errorf("node: ceremony %v is closed or has expired", r.id)
	}
	return ctx.Err()
}
