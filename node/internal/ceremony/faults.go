//go:build faults

package ceremony

import (
	"context"
	"errors"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A node of this build lies on demand, for tests:
//
//	KEYCUSTODIAN_LIE=FILE
//
// names a file. While the file has the name of a lie, the node tells that lie:
//
//	a changed bit, another epoch,   as a holder, answers this instead of its share
//	nothing, no signature
//	an old release,                 as a holder, answers what it answered in an earlier ceremony:
//	an old release as it was        signed for this one, or unchanged, as an observer recorded it
//	another sub-share               as a dealer, hands out what does not match its commitments
//	an old sub-share                as a dealer, hands out one of an earlier create
//	points of no polynomial         as a dealer of a create, commits to points that are on no
//	                                polynomial, and reports the check value that others found
//	another check value             in a create, reports first, and a value that no device found
//	another secret                  as a dealer of a reshare, deals what is not its share,
//	                                and still reports the right check value
//	another part for a person       as a dealer of an escrow, encrypts what does not match its
//	                                commitments
const lieOrder = "KEYCUSTODIAN_LIE"

// told returns the lie to tell now; "" for none.
func told() string {
	file := os.Getenv(lieOrder)
	if file == "" {
		return ""
	}
	name, err := os.ReadFile(file)
	if err != nil {
		return ""
	}
	return string(name)
}

// patch makes this node lie to nodes that ask for shares, and about its dealing.
func (c *Ceremonies) patch() {
	var old records
	local.Handle(c.node, MethodDeal, func(ctx context.Context, from *fsm.Member, q ShareRequest) (answer ShareAnswer, err error) {
		lie := told()
		if lie != "another sub-share" {
			answer, err = c.answerDeal(ctx, from, q)
		} else {
			answer, err = c.release(ctx, from, q, fsm.ReleaseDeal, func(a *approval.Approved, key dkek.PublicKey, info []byte) (dkek.SealedShare, error) {
				other, err := dkek.Deal(a.Open.Plan, c.node.ID(), nil)
				if err != nil {
					return dkek.SealedShare{}, err
				}
				defer other.Wipe()
				return other.SealFor(from.ID, key, info)
			})
		}
		if err == nil {
			err = c.spoil(lie, fsm.ReleaseDeal, from, q, &answer, &old)
		}
		return answer, err
	})
	local.Handle(c.node, MethodRelease, func(ctx context.Context, from *fsm.Member, q ShareRequest) (ShareAnswer, error) {
		answer, err := c.AnswerRelease(ctx, from, q)
		if err == nil {
			err = c.spoil(told(), fsm.ReleaseGather, from, q, &answer, &old)
		}
		return answer, err
	})
	local.Handle(c.node, MethodEscrow, func(ctx context.Context, from *fsm.Member, q EscrowRequest) (ShareAnswer, error) {
		answer, err := c.AnswerEscrow(ctx, from, q)
		if err != nil || told() != "another part for a person" {
			return answer, err
		}
		return c.otherPart(from, q)
	})
	reached := func(ctx context.Context, point string) error {
		switch told() + ", " + point {
		case "another secret, dealt":
			return c.dealWrongly()
		case "points of no polynomial, dealt":
			return c.dealBent()
		case "another check value, acknowledged":
			return c.reportFirst(ctx)
		case "another secret, gathered", "points of no polynomial, gathered":
			return c.reportUnseen(ctx)
		case "another check value, gathered":
			return errCombinesNothing
		}
		return nil
	}
	c.node.SetFailpointHook(reached)
}

// errCombinesNothing stops a lying node before its device shows it the true check value.
var errCombinesNothing = errors.New("node: it reports what no device has found")

// records are answers that were released, as an observer could have kept them.
type records struct {
	mu   sync.Mutex
	kept []recorded
}

type recorded struct {
	ceremony  fsm.CeremonyID
	purpose   fsm.ReleasePurpose
	recipient dkek.NodeID
	answer    ShareAnswer
}

// swap keeps an answer, and returns the newest one to the same recipient in an
// earlier ceremony.
func (r *records) swap(now recorded) (before ShareAnswer, ok bool) {
	now.answer = ShareAnswer{slices.Clone(now.answer.Sealed), slices.Clone(now.answer.Signature)}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, k := range r.kept {
		if k.recipient == now.recipient && k.purpose == now.purpose && k.ceremony != now.ceremony {
			before, ok = k.answer, true
		}
	}
	r.kept = append(r.kept, now)
	return before, ok
}

// spoil changes what a holder or dealer answers, and signs that.
func (c *Ceremonies) spoil(lie string, purpose fsm.ReleasePurpose, from *fsm.Member, q ShareRequest, answer *ShareAnswer, old *records) error {
	before, ok := old.swap(recorded{q.Ceremony, purpose, from.ID, *answer})
	if (lie == "an old sub-share") != (purpose == fsm.ReleaseDeal) {
		return nil
	}
	switch lie {
	case "an old sub-share", "an old release", "an old release as it was":
		if !ok {
			return errors.New("node: nothing was released before")
		}
		if lie == "an old release as it was" {
			*answer = before
			return nil
		}
		s, err := dkek.ParseSealedShare(before.Sealed)
		if err != nil {
			return err
		}
		now, err := dkek.ParseSealedShare(answer.Sealed)
		if err != nil {
			return err
		}
		s.Epoch, s.Attempt = now.Epoch, now.Attempt // the fields that are not encrypted can be made to match
		if answer.Sealed, err = s.Encode(); err != nil {
			return err
		}
	case "a changed bit":
		answer.Sealed[len(answer.Sealed)-1] ^= 1
	case "another epoch":
		s, err := dkek.ParseSealedShare(answer.Sealed)
		if err != nil {
			return err
		}
		s.Epoch++
		if answer.Sealed, err = s.Encode(); err != nil {
			return err
		}
	case "nothing":
		answer.Sealed = nil
	case "no signature":
		answer.Signature[0] ^= 1
		return nil
	default:
		return nil
	}
	a, err := c.pins.Approved(c.node.View(), q.Ceremony)
	if err != nil {
		return err
	}
	about, err := c.About(c.node.View(), a, purpose)
	if err != nil {
		return err
	}
	info, err := a.Transcript(purpose, c.node.ID(), from.ID, about)
	if err != nil {
		return err
	}
	answer.Signature, err = fsm.SignMessage(c.node.CurrentKey().Signer, fsm.DomainRelease, SignedRelease(info, answer.Sealed))
	return err
}

// otherPart encrypts to a person, and signs, what this node has not committed to.
func (c *Ceremonies) otherPart(from *fsm.Member, q EscrowRequest) (answer ShareAnswer, err error) {
	a, sharing, person, err := c.MayWrite(c.node.View(), from.ID, q.Ceremony, q.Person)
	if err != nil {
		return answer, err
	}
	other, err := dkek.Deal(&sharing.Plan, c.node.ID(), secret.Random(dkek.Size))
	if err != nil {
		return answer, err
	}
	defer other.Wipe()
	if answer.Sealed, err = escrow.Seal(person.Who(), q.Ceremony, other); err != nil {
		return answer, err
	}
	transcript, err := a.EscrowTranscript(c.node.ID(), from.ID, sharing, person)
	if err != nil {
		return answer, err
	}
	answer.Signature, err = fsm.SignMessage(c.node.CurrentKey().Signer, fsm.DomainRelease, SignedRelease(transcript, answer.Sealed))
	return answer, err
}

// deals calls do for each open ceremony of a kind in which this node deals.
func (c *Ceremonies) deals(kind fsm.CeremonyKind, do func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error) error {
	var errs []error
	for row := range c.node.View().OpenCeremonies() {
		open, err := fsm.ParseCeremonyRequest(row.Open)
		if err == nil && row.Kind == kind && open.Plan.DealerIndex(c.node.ID()) >= 0 {
			errs = append(errs, do(row, open))
		}
	}
	return errors.Join(errs...)
}

// dealWrongly deals a random secret instead of what was dealt.
func (c *Ceremonies) dealWrongly() error {
	return c.deals(fsm.CeremonyReshare, func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		wrong, err := dkek.Deal(open.Plan, c.node.ID(), secret.Random(dkek.Size))
		return c.dealInstead(row, wrong, err)
	})
}

// dealBent deals points that lie on a polynomial, except for the point of one other holder.
func (c *Ceremonies) dealBent() error {
	return c.deals(fsm.CeremonyCreate, func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		bent, err := dkek.Deal(open.Plan, c.node.ID(), nil)
		if err != nil {
			return err
		}
		others := slices.DeleteFunc(slices.Clone(open.Plan.Holders), func(h dkek.Holder) bool { return h.Node == c.node.ID() })
		bent.CorruptSubShare(others[len(others)-1].Node)
		return c.dealInstead(row, bent, nil)
	})
}

func (c *Ceremonies) dealInstead(row *fsm.Ceremony, wrong *dkek.SubShares, err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		c.dealt[row.ID] = wrong
	}
	return err
}

// reportUnseen reports a check value that no device of this node has found: the known one, or
// one that another node has found.
func (c *Ceremonies) reportUnseen(ctx context.Context) error {
	report := func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		sharing, ok := c.node.View().Sharing(open.Plan.Epoch, open.Plan.Attempt)
		if !ok || sharing.KCV == (dkek.KCV{}) || reported(row.Reports, c.node.ID()) {
			return errCombinesNothing
		}
		return errors.Join(c.reportValue(ctx, row, open, sharing.KCV), errCombinesNothing)
	}
	return errors.Join(c.deals(fsm.CeremonyReshare, report), c.deals(fsm.CeremonyCreate, report))
}

// reportFirst reports an invented check value as soon as it can.
func (c *Ceremonies) reportFirst(ctx context.Context) error {
	return c.deals(fsm.CeremonyCreate, func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		for {
			sharing, ok := c.node.View().Sharing(open.Plan.Epoch, open.Plan.Attempt)
			if ok && sharing.Status == fsm.SharingStaged {
				break
			}
			if !wait.Sleep(ctx, time.Millisecond) {
				return ctx.Err()
			}
		}
		err := c.reportValue(ctx, row, open, dkek.KCV{1, 2, 3})
		if errors.Is(err, fsm.Conflict) { // another node was faster
			return &approval.Failure{Detail: wrongKCV + err.Error()}
		}
		return err
	})
}

func (c *Ceremonies) reportValue(ctx context.Context, row *fsm.Ceremony, open *fsm.CeremonyRequest, kcv dkek.KCV) error {
	sharing, _ := c.node.View().Sharing(open.Plan.Epoch, open.Plan.Attempt)
	signed, err := fsm.SignStatement(c.node.CurrentKey().Signer, fsm.DomainReport, &fsm.ReportStatement{
		Cluster: c.node.ClusterID(), Ceremony: row.ID, SharingHash: sharing.Hash, Node: c.node.ID(), Quorum: sorted(assigned(open.Plan, c.node.ID())), KCV: kcv,
		DeviceKind: "soft", DeviceSerial: "none", Scratch: true,
	})
	if err != nil {
		return err
	}
	_, err = c.node.ProposeAsSelf(ctx, &fsm.DeviceProof{Signed: signed})
	return err
}
