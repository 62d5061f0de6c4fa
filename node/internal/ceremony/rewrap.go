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
	// command stays below [fsm.MaxCommandBytes]. Each item is counted as the length of its blob plus
	// rewrapItemOverhead bytes.
	maxRewrapBatchBytes, rewrapItemOverhead = 60 << 10, 72

	// maxListedVersions limits how many key versions the outcome of a failed rewrap lists by name.
	maxListedVersions = 5
)

// hostDeviceInfo is a placeholder. The recipients of a ceremony sign statements that name the device
// into which they load shares, but a rewrap uses no device.
var hostDeviceInfo = hsm.Info{Kind: "host", Serial: inMemorySerial}

// OpenRewrap opens a rewrap with the given writer and checker, whose hosts will see both DKEKs and
// every key. If either ID is zero, a member is chosen as described for [Manager.selectRewrapHosts].
func (m *Manager) OpenRewrap(ctx context.Context, writer, checker dkek.NodeID, options Options) (*Info, error) {
	return m.openWithRecipients(ctx, fsm.CeremonyRewrap, options, func(ctx context.Context, view *fsm.View, request *fsm.CeremonyRequest) ([]dkek.NodeID, error) {
		former, ok := view.FormerSharing()
		if !ok || !view.RewrapDue() {
			return nil, &fsm.Error{Code: fsm.WrongState, Message: "no rewrap is due"}
		}
		if err := m.checkRewrapShares(ctx, view); err != nil {
			return nil, err
		}
		hosts, err := m.selectRewrapHosts(view, writer, checker)
		if err != nil {
			return nil, err
		}

		current, _ := view.ProvenSharing()
		request.Source, request.Rewrap = current.Ref(), &fsm.RewrapTerms{Former: former.Ref(), Writer: hosts[0]}
		return sortedNodeIDs(hosts), nil
	})
}

// checkRewrapShares queries the holders, and returns an error if too few shares of either DKEK are
// available. view must have a former DKEK.
func (m *Manager) checkRewrapShares(ctx context.Context, view *fsm.View) *fsm.Error {
	current, _ := view.ProvenSharing()
	former, _ := view.FormerSharing()
	if available := len(m.queryAvailableHolders(ctx, former)); available < former.Plan.Threshold {
		return &fsm.Error{
			Code: fsm.WrongState,
			Message: fmt.Sprintf("%s reached that can give a share of the former DKEK, and it takes %d: %s",
				words.Count(available, "holder was", "holders were"), former.Plan.Threshold, m.shareShortageAdvice(ctx)),
		}
	}
	return m.checkSharesAvailable(ctx, current)
}

// selectRewrapHosts returns the writer followed by the checker. In a cluster of one member, it returns
// only this node.
//
// A zero writer or checker is replaced by a reachable member that has a software device, since the
// host of such a device has the DKEK anyway. Any other member must be named explicitly.
func (m *Manager) selectRewrapHosts(view *fsm.View, writer, checker dkek.NodeID) ([]dkek.NodeID, *fsm.Error) {
	hosts := []dkek.NodeID{writer, checker}
	switch singleMember := view.Count(fsm.TableMembers) == 1; {
	case singleMember && (checker == dkek.NodeID{} || checker == writer):
		hosts = hosts[:1]
	case singleMember || writer == checker && writer != dkek.NodeID{}:
		return nil, &fsm.Error{Code: fsm.BadRequest, Message: "the checker must be another member than the writer"}
	}
	for _, id := range hosts {
		if id != (dkek.NodeID{}) && !m.node.CanParticipate(id) {
			return nil, &fsm.Error{
				Code:    fsm.WrongState,
				Message: local.MemberName(view, id) + " does not answer, and cannot rewrap: name another member",
			}
		}
	}

	for _, member := range local.SortedMembers(view) {
		vacancy := slices.Index(hosts, dkek.NodeID{})
		if vacancy >= 0 && member.Device != nil && devicekind.Named(member.Device.Kind).Software && m.node.CanParticipate(member.ID) && !slices.Contains(hosts, member.ID) {
			hosts[vacancy] = member.ID
		}
	}
	if len(hosts) == 1 {
		hosts[0] = m.node.ID() // there is no other member, whatever device this one has
	}
	if slices.Contains(hosts, dkek.NodeID{}) {
		return nil, &fsm.Error{
			Code: fsm.WrongState,
			Message: "the hosts of a rewrap see both DKEKs and every key, and too few members with a " +
				"software device answer: name hosts that you trust with that: nodectl dkek rekey --writer NODE --checker NODE",
		}
	}
	return hosts, nil
}

// stepRewrap advances an approved rewrap. The runner calls it repeatedly, so it returns nil when it
// has to wait.
//
// The writer commits the new blobs, and then a signed report that it has finished. After that report,
// the checker verifies the blobs and commits its own report. In its next step it closes the ceremony.
func (r *runner) stepRewrap(
	ctx context.Context, view *fsm.View, row *fsm.Ceremony, request *fsm.CeremonyRequest,
) error {
	self, writer := r.node.ID(), request.Rewrap.Writer
	isChecker := self != writer || len(row.Recipients) == 1
	switch {
	case !slices.Contains(row.Recipients, self):
		r.setActivity("waiting for the writer and the checker")
		return nil
	case r.hasReported(row) && !isChecker:
		r.wipeSecrets()
		r.setActivity("waiting for the checker")
		return nil
	case r.hasReported(row):
		r.wipeSecrets()
		if view.RekeyCounts().NotRewrapped > 0 {
			// A key that a restore had lost was recovered from a device during the rewrap. It is
			// still wrapped under the former DKEK.
			return &approval.AbortError{Detail: "a key was adopted meanwhile: open it again"}
		}
		return r.closeCeremony(ctx, fsm.OutcomeSuccess, "")
	case self != writer && !hasReportFrom(row.Reports, writer):
		r.setActivity("waiting for the writer")
		return nil
	}

	verified, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err != nil {
		return err
	}
	var quorum []dkek.NodeID // the holders whose shares of the new DKEK were used
	err = r.withGatheredDKEK(ctx, view, verified, fsm.ReleaseFormer, func(formerDKEK *keyblob.Keys, _ []dkek.NodeID) error {
		return r.withGatheredDKEK(ctx, view, verified, fsm.ReleaseGather, func(newDKEK *keyblob.Keys, holders []dkek.NodeID) (err error) {
			quorum = holders
			if err = r.node.Failpoint(ctx, "gathered"); err == nil && self == writer {
				err = r.rewrapAndCommitBlobs(ctx, formerDKEK, newDKEK)
			}
			if err == nil && isChecker {
				err = r.verifyRewrappedBlobs(ctx, formerDKEK, newDKEK)
			}
			return err
		})
	})
	if err != nil {
		return err
	}

	sharing, _ := view.Sharing(request.Source.Epoch, request.Source.Attempt) // withGatheredDKEK has found it
	return r.commitReport(ctx, sharing, quorum, request.Source.KCV, hostDeviceInfo, true)
}

// failedVersions collects the key versions that could not be rewrapped or verified.
type failedVersions struct {
	count    int
	names    []string // the first maxListedVersions of them, as NAME@VERSION
	firstErr error
}

func (f *failedVersions) add(view *fsm.View, version *fsm.Version, err error) {
	if f.count++; f.count == 1 {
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
	// Some imported versions store a hash of their wrapped key, which changes with the DKEK.
	if version.WrappedHash() != nil {
		item.Wrapped = keyblob.ShortKeyHash(item.Blob)
	}
	return item, bytes.Equal(item.Blob, version.BlobUnder(newDKEK.KCV())) && bytes.Equal(item.Wrapped, version.WrappedHash()), nil
}

// rewrapAndCommitBlobs does the writer's work. It commits, in batches, each new blob that is missing
// from the replicated state or differs from it. If some versions cannot be rewrapped, it completes the
// others and then returns an [approval.AbortError].
func (r *runner) rewrapAndCommitBlobs(ctx context.Context, formerDKEK, newDKEK *keyblob.Keys) error {
	var failed failedVersions
	for last, visited, done := (fsm.VersionRef{}), 0, false; !done; {
		// Use a new view for each batch. An old one would keep all the replaced rows in memory.
		view, batchBytes := r.node.View(), 0
		if err := r.checkStillLive(ctx, view); err != nil {
			return err
		}
		r.setActivity(fmt.Sprintf("rewrapping: %d of %d", visited, view.Count(fsm.TableVersions)))

		batch, batchStart := &fsm.Rewrapped{Ceremony: r.id}, visited
		done = true
		for version := range view.AllVersions(last) {
			if batchBytes += len(version.Material.Blob) + rewrapItemOverhead; batchBytes > maxRewrapBatchBytes || visited-batchStart == fsm.MaxBatchItems {
				done = false
				break
			}
			last, visited = version.Ref(), visited+1
			if item, upToDate, err := computeRewrappedBlob(version, formerDKEK, newDKEK); err != nil {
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
	return r.node.Failpoint(ctx, "some blobs")
}

// verifyRewrappedBlobs does the checker's work. It computes every new blob again, and returns an
// [approval.AbortError] if any cannot be computed or differs from the one in the replicated state.
func (r *runner) verifyRewrappedBlobs(ctx context.Context, formerDKEK, newDKEK *keyblob.Keys) error {
	var failed failedVersions
	view, visited := r.node.View(), 0
	for version := range view.AllVersions(fsm.VersionRef{}) {
		if visited%fsm.MaxBatchItems == 0 {
			if err := r.checkStillLive(ctx, r.node.View()); err != nil {
				return err
			}
			r.setActivity(fmt.Sprintf("checking: %d of %d", visited, view.Count(fsm.TableVersions)))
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
		return fmt.Errorf("node: ceremony %v is over", r.id)
	}
	return ctx.Err()
}
