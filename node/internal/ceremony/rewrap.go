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

const (
	// maxRewrapBatchBytes is how much of a command the blobs of one [fsm.Rewrapped] take at most, with rewrapItemOverhead more for each.
	maxRewrapBatchBytes, rewrapItemOverhead = 60 << 10, 72
	// maxListedVersions is how many versions the outcome of a rewrap names.
	maxListedVersions = 5
)

// hostDeviceInfo is the device that the entries and reports of a rewrap name.
var hostDeviceInfo = hsm.Info{Kind: "host", Serial: inMemorySerial}

// OpenRewrap is Node.OpenRewrap.
func (c *Manager) OpenRewrap(ctx context.Context, writer, checker dkek.NodeID, options Options) (*Info, error) {
	return c.openWithRecipients(ctx, fsm.CeremonyRewrap, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) ([]dkek.NodeID, error) {
		former, ok := view.FormerSharing()
		if !ok || !view.RewrapDue() {
			return nil, &fsm.Error{Code: fsm.WrongState, Message: "no rewrap is due"}
		}
		if refused := c.checkRewrapShares(ctx, view); refused != nil {
			return nil, refused
		}
		hosts, refused := c.selectRewrapHosts(view, writer, checker)
		if refused != nil {
			return nil, refused
		}
		proven, _ := view.ProvenSharing()
		o.Source, o.Rewrap = proven.Ref(), &fsm.RewrapTerms{Former: former.Ref(), Writer: hosts[0]}
		return sortedNodeIDs(hosts), nil
	})
}

// checkRewrapShares returns an error if one of the two DKEKs cannot be put together now.
func (c *Manager) checkRewrapShares(ctx context.Context, view *fsm.View) *fsm.Error {
	proven, _ := view.ProvenSharing()
	former, _ := view.FormerSharing()
	if able := len(c.queryAvailableHolders(ctx, former)); able < former.Plan.Threshold {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s reached that can give a share of the former DKEK, and it takes %d: %s",
			words.Count(able, "holder was", "holders were"), former.Plan.Threshold, c.shareShortageAdvice(ctx))}
	}
	return c.checkSharesAvailable(ctx, proven)
}

// selectRewrapHosts returns the writer, and the checker unless the cluster has one member. For those that are not named it
// chooses members with software devices, whose hosts have the DKEK anyway.
func (c *Manager) selectRewrapHosts(view *fsm.View, writer, checker dkek.NodeID) ([]dkek.NodeID, *fsm.Error) {
	hosts := []dkek.NodeID{writer, checker}
	switch alone := view.Count(fsm.TableMembers) == 1; {
	case alone && (checker == dkek.NodeID{} || checker == writer):
		hosts = hosts[:1]
	case alone || writer == checker && writer != dkek.NodeID{}:
		return nil, &fsm.Error{Code: fsm.BadRequest, Message: "the checker must be another member than the writer"}
	}
	for _, id := range hosts {
		if id != (dkek.NodeID{}) && !c.node.CanParticipate(id) {
			return nil, &fsm.Error{Code: fsm.WrongState, Message: local.MemberName(view, id) + " does not answer, and cannot rewrap: name another member"}
		}
	}
	for _, m := range local.SortedMembers(view) {
		free := slices.Index(hosts, dkek.NodeID{})
		if free >= 0 && m.Device != nil && devicekind.Named(m.Device.Kind).Software && c.node.CanParticipate(m.ID) && !slices.Contains(hosts, m.ID) {
			hosts[free] = m.ID
		}
	}
	if len(hosts) == 1 {
		hosts[0] = c.node.ID() // there is no other
	}
	if slices.Contains(hosts, dkek.NodeID{}) {
		return nil, &fsm.Error{Code: fsm.WrongState, Message: "the hosts of a rewrap see both DKEKs and every key, and too few members with a " +
			"software device answer: name hosts that you trust with that: nodectl dkek rekey --writer NODE --checker NODE"}
	}
	return hosts, nil
}

// stepRewrap does a recipient's part. The writer commits the new blobs and reports. Then the checker compares them, reports
// and closes. A writer that is alone does both.
func (r *runner) stepRewrap(ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
	me, writer := r.node.ID(), open.Rewrap.Writer
	checks := me != writer || len(row.Recipients) == 1
	switch {
	case !slices.Contains(row.Recipients, me):
		r.setActivity("waiting for the writer and the checker")
		return nil
	case r.hasReported(row) && !checks:
		r.wipeSecrets()
		r.setActivity("waiting for the checker")
		return nil
	case r.hasReported(row):
		r.wipeSecrets()
		if view.RekeyCounts().NotRewrapped > 0 {
			return &approval.AbortError{Detail: "a key was adopted meanwhile: open it again"}
		}
		return r.closeCeremony(ctx, fsm.OutcomeSuccess, "")
	case me != writer && !hasReportFrom(row.Reports, writer):
		r.setActivity("waiting for the writer")
		return nil
	}
	a, err := r.manager.pinnedOperators.VerifyCurrentApproval(view, r.id)
	if err != nil {
		return err
	}
	var quorum []dkek.NodeID
	err = r.withGatheredDKEK(ctx, view, a, fsm.ReleaseFormer, func(from *keyblob.Keys, _ []dkek.NodeID) error {
		return r.withGatheredDKEK(ctx, view, a, fsm.ReleaseGather, func(to *keyblob.Keys, used []dkek.NodeID) (err error) {
			quorum = used
			if err = r.node.Failpoint(ctx, "gathered"); err == nil && me == writer {
				err = r.rewrapAndCommitBlobs(ctx, from, to)
			}
			if err == nil && checks {
				err = r.verifyRewrappedBlobs(ctx, from, to)
			}
			return err
		})
	})
	if err != nil {
		return err
	}
	state, _ := view.Sharing(open.Source.Epoch, open.Source.Attempt) // withGatheredDKEK has found it
	return r.commitReport(ctx, state, quorum, open.Source.KCV, hostDeviceInfo, true)
}

// failedVersions counts versions, and names the first ones.
type failedVersions struct {
	count    int
	names    []string
	firstErr error // of the first one
}

func (w *failedVersions) add(view *fsm.View, v *fsm.Version, why error) {
	if w.count++; w.count == 1 {
		w.firstErr = why
	}
	if key, ok := view.KeyByID(v.Key); ok && len(w.names) < maxListedVersions {
		w.names = append(w.names, fmt.Sprintf("%s@%d", key.Name, v.N))
	}
}

func (w *failedVersions) abortError(what string) error {
	if w.count == 0 {
		return nil
	}
	return &approval.AbortError{Detail: fmt.Sprintf("%s %s: %s (%v)", words.Count(w.count, "key version"), what, strings.Join(w.names, ", "), w.firstErr)}
}

// computeRewrappedBlob returns what a version must have after the rewrap, and whether it has that. A version without a blob
// under the former DKEK needs nothing.
func computeRewrappedBlob(v *fsm.Version, from, to *keyblob.Keys) (item fsm.RewrappedBlob, has bool, err error) {
	old := v.BlobUnder(from.KCV())
	if old == nil {
		return item, true, nil
	}
	item.Version = v.Ref()
	if item.Blob, err = keyblob.Rewrap(from, to, old); err != nil {
		return item, false, err
	}
	if v.WrappedHash() != nil {
		item.Wrapped = keyblob.ShortKeyHash(item.Blob)
	}
	return item, bytes.Equal(item.Blob, v.BlobUnder(to.KCV())) && bytes.Equal(item.Wrapped, v.WrappedHash()), nil
}

// rewrapAndCommitBlobs commits the new blobs that the state lacks. A version that cannot be rewrapped ends the ceremony, after all others.
func (r *runner) rewrapAndCommitBlobs(ctx context.Context, from, to *keyblob.Keys) error {
	var wrong failedVersions
	for after, seen, ended := (fsm.VersionRef{}), 0, false; !ended; {
		view, size := r.node.View(), 0 // a new one each time, or the former rows would stay in memory
		if err := r.checkStillLive(ctx, view); err != nil {
			return err
		}
		r.setActivity(fmt.Sprintf("rewrapping: %d of %d", seen, view.Count(fsm.TableVersions)))
		batch, first := &fsm.Rewrapped{Ceremony: r.id}, seen
		ended = true
		for v := range view.AllVersions(after) {
			if size += len(v.Material.Blob) + rewrapItemOverhead; size > maxRewrapBatchBytes || seen-first == fsm.MaxBatchItems {
				ended = false
				break
			}
			after, seen = v.Ref(), seen+1
			if item, has, err := computeRewrappedBlob(v, from, to); err != nil {
				wrong.add(view, v, err)
			} else if !has {
				batch.Items = append(batch.Items, item)
			}
		}
		if err := r.commitBlobBatch(ctx, batch); err != nil {
			return err
		}
	}
	return wrong.abortError("cannot be rewrapped, and must be destroyed first (nodectl key delete --after 0s)")
}

func (r *runner) commitBlobBatch(ctx context.Context, batch *fsm.Rewrapped) error {
	if len(batch.Items) == 0 {
		return nil
	}
	bounded, cancel := local.WithProposeTimeout(ctx) // the DKEKs do not stay in a node that is cut off
	defer cancel()
	if _, err := r.node.ProposeAsSelf(bounded, batch); err != nil {
		return err
	}
	return r.node.Failpoint(ctx, "some blobs")
}

// verifyRewrappedBlobs computes every new blob again, and compares it with the state's.
func (r *runner) verifyRewrappedBlobs(ctx context.Context, from, to *keyblob.Keys) error {
	var wrong failedVersions
	view, seen := r.node.View(), 0
	for v := range view.AllVersions(fsm.VersionRef{}) {
		if seen%fsm.MaxBatchItems == 0 {
			if err := r.checkStillLive(ctx, r.node.View()); err != nil {
				return err
			}
			r.setActivity(fmt.Sprintf("checking: %d of %d", seen, view.Count(fsm.TableVersions)))
		}
		seen++
		if _, has, err := computeRewrappedBlob(v, from, to); !has {
			wrong.add(view, v, cmp.Or(err, errBlobMismatch))
		}
	}
	return wrong.abortError("not rewrapped correctly; the former blobs are untouched. Open it again with another writer")
}

var errBlobMismatch = errors.New("the checker computes another blob")

// checkStillLive returns an error if the ceremony or the node has ended.
func (r *runner) checkStillLive(ctx context.Context, view *fsm.View) error {
	if row, ok := view.Ceremony(r.id); !ok || !row.Live(max(view.Time(), r.node.Now().UnixMilli())) {
		return fmt.Errorf("node: ceremony %v is over", r.id)
	}
	return ctx.Err()
}
