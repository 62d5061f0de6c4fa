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
	// batchBytes is how much of a command the blobs of one [fsm.Rewrapped] take at most, with itemBytes more for each.
	batchBytes, itemBytes = 60 << 10, 72
	// maxNamed is how many versions the outcome of a rewrap names.
	maxNamed = 5
)

// inHost is the device that the entries and reports of a rewrap name.
var inHost = hsm.Info{Kind: "host", Serial: scratchSerial}

// OpenRewrap is Node.OpenRewrap.
func (c *Ceremonies) OpenRewrap(ctx context.Context, writer, checker dkek.NodeID, options Options) (*Info, error) {
	return c.open(ctx, fsm.CeremonyRewrap, options, func(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest) ([]dkek.NodeID, error) {
		former, ok := view.FormerSharing()
		if !ok || !view.RewrapDue() {
			return nil, &fsm.Error{Code: fsm.WrongState, Message: "no rewrap is due"}
		}
		if refused := c.tooFewForRewrap(ctx, view); refused != nil {
			return nil, refused
		}
		hosts, refused := c.rewrapHosts(view, writer, checker)
		if refused != nil {
			return nil, refused
		}
		proven, _ := view.ProvenSharing()
		o.Source, o.Rewrap = proven.Ref(), &fsm.RewrapTerms{Former: former.Ref(), Writer: hosts[0]}
		return sorted(hosts), nil
	})
}

// tooFewForRewrap returns an error if one of the two DKEKs cannot be put together now.
func (c *Ceremonies) tooFewForRewrap(ctx context.Context, view *fsm.View) *fsm.Error {
	proven, _ := view.ProvenSharing()
	former, _ := view.FormerSharing()
	if able := len(c.healthy(ctx, former)); able < former.Plan.Threshold {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s reached that can give a share of the former DKEK, and it takes %d: %s",
			words.Count(able, "holder was", "holders were"), former.Plan.Threshold, c.advice(ctx))}
	}
	return c.tooFewShares(ctx, proven)
}

// rewrapHosts returns the writer, and the checker unless the cluster has one member. For those that are not named it
// chooses members with software devices, whose hosts have the DKEK anyway.
func (c *Ceremonies) rewrapHosts(view *fsm.View, writer, checker dkek.NodeID) ([]dkek.NodeID, *fsm.Error) {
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

// rewrap does a recipient's part. The writer commits the new blobs and reports. Then the checker compares them, reports
// and closes. A writer that is alone does both.
func (r *runner) rewrap(ctx context.Context, view *fsm.View, row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
	me, writer := r.node.ID(), open.Rewrap.Writer
	checks := me != writer || len(row.Recipients) == 1
	switch {
	case !slices.Contains(row.Recipients, me):
		r.say("waiting for the writer and the checker")
		return nil
	case r.done(row) && !checks:
		r.forget()
		r.say("waiting for the checker")
		return nil
	case r.done(row):
		r.forget()
		if view.RekeyCounts().NotRewrapped > 0 {
			return &approval.Failure{Detail: "a key was adopted meanwhile: open it again"}
		}
		return r.close(ctx, fsm.OutcomeSuccess, "")
	case me != writer && !reported(row.Reports, writer):
		r.say("waiting for the writer")
		return nil
	}
	a, err := r.all.pins.Approved(view, r.id)
	if err != nil {
		return err
	}
	var quorum []dkek.NodeID
	err = r.withDKEK(ctx, view, a, fsm.ReleaseFormer, func(from *keyblob.Keys, _ []dkek.NodeID) error {
		return r.withDKEK(ctx, view, a, fsm.ReleaseGather, func(to *keyblob.Keys, used []dkek.NodeID) (err error) {
			quorum = used
			if err = r.node.Failpoint(ctx, "gathered"); err == nil && me == writer {
				err = r.writeBlobs(ctx, from, to)
			}
			if err == nil && checks {
				err = r.checkBlobs(ctx, from, to)
			}
			return err
		})
	})
	if err != nil {
		return err
	}
	state, _ := view.Sharing(open.Source.Epoch, open.Source.Attempt) // withDKEK has found it
	return r.report(ctx, state, quorum, open.Source.KCV, inHost, true)
}

// wrongVersions counts versions, and names the first ones.
type wrongVersions struct {
	count int
	names []string
	why   error // of the first one
}

func (w *wrongVersions) add(view *fsm.View, v *fsm.Version, why error) {
	if w.count++; w.count == 1 {
		w.why = why
	}
	if key, ok := view.KeyByID(v.Key); ok && len(w.names) < maxNamed {
		w.names = append(w.names, fmt.Sprintf("%s@%d", key.Name, v.N))
	}
}

func (w *wrongVersions) failure(what string) error {
	if w.count == 0 {
		return nil
	}
	return &approval.Failure{Detail: fmt.Sprintf("%s %s: %s (%v)", words.Count(w.count, "key version"), what, strings.Join(w.names, ", "), w.why)}
}

// newBlob returns what a version must have after the rewrap, and whether it has that. A version without a blob
// under the former DKEK needs nothing.
func newBlob(v *fsm.Version, from, to *keyblob.Keys) (item fsm.RewrappedBlob, has bool, err error) {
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

// writeBlobs commits the new blobs that the state lacks. A version that cannot be rewrapped ends the ceremony, after all others.
func (r *runner) writeBlobs(ctx context.Context, from, to *keyblob.Keys) error {
	var wrong wrongVersions
	for after, seen, ended := (fsm.VersionRef{}), 0, false; !ended; {
		view, size := r.node.View(), 0 // a new one each time, or the former rows would stay in memory
		if err := r.goesOn(ctx, view); err != nil {
			return err
		}
		r.say(fmt.Sprintf("rewrapping: %d of %d", seen, view.Count(fsm.TableVersions)))
		batch, first := &fsm.Rewrapped{Ceremony: r.id}, seen
		ended = true
		for v := range view.AllVersions(after) {
			if size += len(v.Material.Blob) + itemBytes; size > batchBytes || seen-first == fsm.MaxBatchItems {
				ended = false
				break
			}
			after, seen = v.Ref(), seen+1
			if item, has, err := newBlob(v, from, to); err != nil {
				wrong.add(view, v, err)
			} else if !has {
				batch.Items = append(batch.Items, item)
			}
		}
		if err := r.commitBlobs(ctx, batch); err != nil {
			return err
		}
	}
	return wrong.failure("cannot be rewrapped, and must be destroyed first (nodectl key delete --after 0s)")
}

func (r *runner) commitBlobs(ctx context.Context, batch *fsm.Rewrapped) error {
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

// checkBlobs computes every new blob again, and compares it with the state's.
func (r *runner) checkBlobs(ctx context.Context, from, to *keyblob.Keys) error {
	var wrong wrongVersions
	view, seen := r.node.View(), 0
	for v := range view.AllVersions(fsm.VersionRef{}) {
		if seen%fsm.MaxBatchItems == 0 {
			if err := r.goesOn(ctx, r.node.View()); err != nil {
				return err
			}
			r.say(fmt.Sprintf("checking: %d of %d", seen, view.Count(fsm.TableVersions)))
		}
		seen++
		if _, has, err := newBlob(v, from, to); !has {
			wrong.add(view, v, cmp.Or(err, errOtherBlob))
		}
	}
	return wrong.failure("not rewrapped correctly; the former blobs are untouched. Open it again with another writer")
}

var errOtherBlob = errors.New("the checker computes another blob")

// goesOn returns an error if the ceremony or the node has ended.
func (r *runner) goesOn(ctx context.Context, view *fsm.View) error {
	if row, ok := view.Ceremony(r.id); !ok || !row.Live(max(view.Time(), r.node.Now().UnixMilli())) {
		return fmt.Errorf("node: ceremony %v is over", r.id)
	}
	return ctx.Err()
}
