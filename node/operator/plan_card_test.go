package operator_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// ownCard is an emulated card with a DKEK of two shares, and keys of another program.
type ownCard struct {
	*applet.Card
	t           *testing.T
	shares      []*dkek.Secret
	certificate []byte // of slot 1
	guarded     bool   // erasing the card, or one of its keys, fails the test
	unreadable  atomic.Bool
	wrapTime    time.Duration
}

var ownKeys = []struct {
	keyType     hsm.KeyType
	label, name string
}{
	1: {hsm.ECDSAP256, "Root CA", "root-ca"},
	2: {hsm.ECDSAP256, "tls", "tls-2"},
	3: {hsm.ECDSAP256, "TLS", "tls-3"},
	4: {hsm.AES256, "", "key-4"},
	5: {hsm.RSA1024, "weak", ""},
	6: {hsm.ECDSAP256, "does not wrap", ""},
	7: {hsm.ECDSAP256, "use counter", ""},
	8: {hsm.ECDSAP256, "may not sign", ""},
	9: {hsm.ECDSAP256, "Brainpool", ""},
}

func (c *ownCard) Transmit(_ context.Context, command []byte) ([]byte, error) {
	is := func(prefix string) bool { return bytes.HasPrefix(command, []byte(prefix)) }
	if is("\x80\x72") {
		time.Sleep(c.wrapTime)
	}
	switch {
	case !c.guarded:
	case is("\x80\x50") && len(command) > 7, is("\x00\xE4") && command[5] > 0xC0 && int(command[6]) < len(ownKeys) && command[6] > 0:
		c.t.Errorf("the card gets the command %X", command[:7])
	case is("\x80\x68\x07"):
		c.t.Error("a counted use is spent")
	case is("\x80\x72\x06"), is("\x80\x68\x08"):
		return []byte{0x69, 0x85}, nil
	case is("\x00\xA4\x00\x04\x02\xCC\x07"):
		return []byte("\x62\x08\xA5\x06\x90\x04\x00\x00\x00\x09\x90\x00"), nil
	case is("\x00\xA4\x00\x04\x02\xCC\x02"): // no limit
		return []byte("\x62\x08\xA5\x06\x90\x04\xFF\xFF\xFF\xFF\x90\x00"), nil
	case is("\x00\xA4\x00\x04\x02\xCC\x01") && c.unreadable.Swap(false):
		return nil, errors.New("the reader fails")
	}
	return c.Card.Transmit(command), nil
}

func (c *ownCard) Close() error {
	c.Reset()
	return nil
}

func (c *ownCard) open(ctx context.Context) (hsm.Device, error) {
	return smartcard.Open(ctx, c, smartcard.Options{Types: smartcard.AllTypes()})
}

func (c *ownCard) store(slot byte, certificate []byte) {
	c.Card.Transmit([]byte{0, 0xE4, 2, 0, 2, 0xCE, slot})
	data := cvc.Append([]byte{0x54, 2, 0, 0}, 0x53, certificate)
	command := append([]byte{0, 0xD7, 0xCE, slot, 0, byte(len(data) >> 8), byte(len(data))}, data...)
	if answer := c.Card.Transmit(command); answer[0] != 0x90 {
		c.t.Fatalf("%X", answer)
	}
}

func newOwnCard(t *testing.T, shares ...*dkek.Secret) *ownCard {
	if shares == nil {
		shares = []*dkek.Secret{secret.Random(dkek.Size), secret.Random(dkek.Size)}
	}
	card, err := applet.New(applet.Options{})
	must(t, err)
	t.Cleanup(func() { card.Close() })
	c := &ownCard{Card: card, t: t, shares: shares}
	ctx, pin := t.Context(), clustertest.SecretOf(nodetest.PIN)
	d, err := c.open(ctx)
	must(t, err)
	must(t, d.Initialise(ctx, hsm.InitOptions{PIN: pin, SOPIN: clustertest.SecretOf(nodetest.SOPIN), Shares: 2}))
	must(t, d.Login(ctx, pin))
	for _, share := range c.shares {
		_, err := d.ImportShare(ctx, share)
		must(t, err)
	}
	for i, k := range ownKeys[1:] {
		o, err := d.Generate(ctx, hsm.Slot(i+1), k.keyType, hsm.Attributes{Label: k.label})
		if must(t, err); i == 0 {
			template := &x509.Certificate{NotAfter: time.Now().AddDate(9, 0, 0)}
			c.certificate, err = x509.CreateCertificate(rand.Reader, template, template, o.Public, nodetest.NewOperator("ca").Key)
			must(t, err)
		}
	}
	c.store(1, c.certificate)
	c.store(9, bytes.Replace(c.certificate, []byte("\x3D\x03\x01\x07"), []byte("\x3D\x03\x01\x06"), 1)) // an unknown curve
	must(t, d.Close())
	c.guarded = true
	return c
}

// cardSite is a site whose first node has an ownCard.
type cardSite struct {
	*site
	card *ownCard
}

func withOwnCard(t *testing.T, test func(*testing.T, cardSite)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card := newOwnCard(t)
		s := newSite(t, nodetest.Options{Plug: func(member int) nodetest.Opener {
			return map[int]nodetest.Opener{1: card.open}[member]
		}})
		s.setup.DKEK = &operator.DKEKSource{At: []api.ImportPart{{Node: "node-1", Files: 1}, {Node: "node-2", Files: 1}}}
		cards := cardSite{s, card}
		cards.prepareCard()
		test(t, cards)
	})
}

func (s cardSite) prepareCard() {
	request := api.SetupPrepareRequest{Operators: s.setup.People[:2], Approvals: 2, Adopt: true}
	_, err := s.Socket(s.nodes[0]).SetupPrepare(s.T.Context(), request)
	must(s.T, err)
}

// entering is both, while people try to enter these shares at the first nodes.
func (s cardSite) entering(shares []*dkek.Secret, work func(context.Context, *founder) error) {
	ctx, cancel := context.WithCancel(s.T.Context())
	var people sync.WaitGroup
	for i, share := range shares {
		people.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(time.Second) {
				if _, err := clustertest.CeremoniesOf(s.nodes[i].Node).EnterShares(ctx, []*dkek.Secret{share.Clone()}); err == nil {
					return
				}
			}
		})
	}
	s.both(work)
	cancel()
	people.Wait()
}

func (s cardSite) moveIn() {
	s.entering(s.card.shares, func(ctx context.Context, f *founder) error { return s.run(ctx, f, s.setup, nil) })
	s.checkAdopted()
}

func (s cardSite) checkAdopted() {
	t := s.T
	s.checkResult(0, 1, 0)
	op := s.connect(s.people[0])
	defer op.Close()
	for slot, k := range ownKeys[:5] {
		if k.name == "" {
			continue
		}
		key, err := op.Client().KeyShow(t.Context(), api.KeyQuery{Key: k.name})
		must(t, err)
		v := key.Versions[0]
		if v.Certificate != nil != (slot == 1) || v.HasAttestation != (slot == 2 || slot == 3) || slices.Contains(key.Usage, "derive") != (slot < 4) {
			t.Errorf("%+v", key)
		}
	}
	if n := s.nodes[0].View().Count(fsm.TableKeys); n != 4 {
		t.Errorf("%d keys", n)
	}
}

// despiteInterruptions repeats a command, and interrupts it at each new report of progress.
func despiteInterruptions(ctx context.Context, command func(context.Context, func(int, string)) error) error {
	for seen := map[string]bool{}; ; {
		once, interrupt := context.WithCancel(ctx)
		err := command(once, func(_ int, detail string) {
			if !seen[detail] {
				seen[detail] = true
				interrupt()
			}
		})
		interrupted := once.Err() != nil
		if interrupt(); !interrupted || ctx.Err() != nil {
			return err
		}
	}
}

func TestACardMovesInDespiteInterruptions(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.entering(s.card.shares, func(ctx context.Context, f *founder) error {
			return despiteInterruptions(ctx, func(ctx context.Context, progress func(int, string)) error {
				return s.run(ctx, f, s.setup, progress)
			})
		})
		must(t, s.run(t.Context(), s.people[0], s.setup, nil))
		s.checkAdopted()
	})
}

// The card fails between a key and its certificate. Then its node is killed, and the plan expires.
func TestAnAdoptionIsFinishedByANewPlan(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.setup.Lifetime = 2 * time.Minute
		s.card.unreadable.Store(true)
		both, interrupt := context.WithTimeout(t.Context(), time.Minute)
		defer interrupt()
		s.entering(s.card.shares, func(_ context.Context, f *founder) error {
			s.run(both, f, s.setup, func(int, string) {
				if !s.card.unreadable.Load() {
					interrupt()
				}
			})
			return nil
		})
		if key, ok := s.nodes[0].View().Key("root-ca"); !ok || s.nodes[0].View().Chain(key.ID, 1) != nil {
			t.Fatal("the plan has stopped elsewhere")
		}
		s.nodes[0].Crash()
		s.nodes[0].Start()
		virtualtime.Sleep(s.setup.Lifetime)
		s.moveIn()
	})
}

func TestTheReviewNamesWhatCannotMove(t *testing.T) {
	withOwnCard(t, func(t *testing.T, s cardSite) {
		op := s.connect(s.people[0])
		defer op.Close()
		p, err := op.PlanSetup(t.Context(), s.setup)
		must(t, err)
		step := p.Steps[len(p.Steps)-2]
		review := strings.Join(append(step.Details, step.Warnings...), "\n")
		for _, k := range ownKeys[1:] {
			want := fmt.Sprintf("%q -> %s", k.label, k.name)
			if k.name == "" {
				want = fmt.Sprintf("%q: .*(?i)%[1]s", k.label)
			}
			if !regexp.MustCompile(want).MatchString(review) {
				t.Errorf("no %s in\n%s", want, review)
			}
		}
	})
}

func TestTheInventoryOfASlowCardGoesOn(t *testing.T) {
	withOwnCard(t, func(t *testing.T, s cardSite) {
		device := clustertest.DeviceOf(s.nodes[0].Node)
		want, err := device.ReadInventory()
		must(t, errors.Join(err, device.RemoveInventory()))
		s.card.wrapTime = 2 * time.Second
		for _, ends := range []bool{false, true} {
			ctx, cancel := context.WithTimeout(t.Context(), 9*time.Second)
			defer cancel()
			if err := device.TakeInventory(ctx); err == nil != ends {
				t.Fatalf("ends: %t, %v", ends, err)
			}
		}
		if got, err := device.ReadInventory(); !reflect.DeepEqual(got, want) {
			t.Errorf("%+v, %v", got, err)
		}
	})
}

// A rekey asks CheckCanReprovision before it begins.
func TestWhatStaysInACardBlocksItsErasure(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.moveIn()
		wantText(t, clustertest.DeviceOf(s.nodes[0].Node).CheckCanReprovision(t.Context()), "the only copy of the object in slot 5")
	})
}

func TestNoMistakeErasesTheCard(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		ctx, alice, wrong := t.Context(), s.people[0], s.setup
		wrong.DKEK = nil
		wantText(t, s.run(ctx, alice, wrong, nil), "must import its DKEK")
		wrong.DKEK = &operator.DKEKSource{At: s.setup.DKEK.At, KCV: dkek.KCV{1}.String()}
		wantText(t, s.run(ctx, alice, wrong, nil), "has the DKEK")
		s.prepare(s.nodes[0], 2)
		wantText(t, s.run(ctx, alice, wrong, nil), "--adopt")
		s.checkUnchanged()

		s.prepareCard()
		s.failWith(s.card.shares[0], secret.Random(dkek.Size))
		op := s.connect(alice)
		defer op.Close()
		_, err := op.CreateDKEK(ctx, api.CreateDKEKRequest{})
		wantText(t, err, "has the only copy")
		_, err = op.ImportDKEK(ctx, api.ImportDKEKRequest{At: wrong.DKEK.At, KCV: wrong.DKEK.KCV})
		wantText(t, err, "has the only copy")
		s.moveIn()
	})
}

// failWith lets the import fail with wrong shares.
func (s cardSite) failWith(shares ...*dkek.Secret) {
	both, interrupt := context.WithTimeout(s.T.Context(), time.Minute)
	defer interrupt()
	s.entering(shares, func(_ context.Context, f *founder) error {
		if err := s.run(both, f, s.setup, nil); f.Name == "alice" {
			wantText(s.T, err, "wrong check value")
			interrupt()
		}
		return nil
	})
}

// No device is filled here, so only the hosts can notice a wrong share.
func TestKeptCardsProveNoWrongShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		first := newOwnCard(t)
		cards := []*ownCard{first, newOwnCard(t, first.shares...)}
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true, Plug: func(i int) nodetest.Opener { return cards[i].open }})
		whole, err := dkek.CombineXORShares(first.shares)
		must(t, err)
		op, at := operator.New(c.OperatorConfig(0)), []api.ImportPart{{Node: "node-0", Files: 1}, {Node: "node-1", Files: 1}}
		enter := func(shares ...*dkek.Secret) error {
			opened, err := op.ImportDKEK(t.Context(), api.ImportDKEKRequest{At: at, KCV: dkek.KCVOf(whole).String()})
			must(t, err)
			for i, share := range shares {
				_, err := clustertest.CeremoniesOf(c.Members[i].Node).EnterShares(t.Context(), []*dkek.Secret{share.Clone()})
				must(t, err)
			}
			_, err = op.Wait(t.Context(), opened)
			return err
		}
		wrongErr := enter(first.shares[0], secret.Random(dkek.Size))
		wantText(t, wrongErr, "wrong check value")
		if !strings.Contains(hints.ForError(wrongErr), "come from one escrow") {
			t.Errorf("the hint omits mixed escrows as a cause: %#v", wrongErr)
		}
		virtualtime.Sleep(time.Second)
		must(t, enter(first.shares...))
	})
}

func TestKeysMoveOutDespiteInterruptions(t *testing.T) {
	testtier.Long(t)
	withOwnCard(t, func(t *testing.T, s cardSite) {
		s.moveIn()
		op, folder := s.connect(s.people[0]), t.TempDir()
		defer op.Close()
		p, err := op.PlanExport(t.Context(), "", folder, "", 0)
		must(t, err)
		must(t, op.ApprovePlan(t.Context(), p))
		signed, err := p.Encode()
		must(t, err)
		s.both(func(ctx context.Context, f *founder) error {
			return despiteInterruptions(ctx, func(ctx context.Context, progress func(int, string)) error {
				op := s.connect(f)
				defer op.Close()
				p, err := op.ReadPlan(ctx, signed)
				if err == nil {
					err = op.ApprovePlan(ctx, p)
				}
				if err != nil {
					return err
				}
				return op.FollowPlan(ctx, p, operator.PlanOptions{Folder: folder, Progress: progress})
			})
		})
		if _, err := op.PlanExport(t.Context(), "", folder, "", 0); !errors.Is(err, operator.ErrUnchanged) {
			t.Errorf("not all files are there: %v", err)
		}
		content, err := os.ReadFile(filepath.Join(folder, "root-ca@1.wrapped"))
		must(t, err)
		if file, err := keyfile.Read(content); err != nil || !bytes.Equal(file.Certificate, s.card.certificate) {
			t.Errorf("the file lacks the certificate: %v", err)
		}
		files, _ := filepath.Glob(filepath.Join(folder, "*.wrapped"))
		for _, path := range files {
			must(t, os.WriteFile(path, content, 0o600))
		}
		for prefix, want := range map[string]string{"": "contains a different key", "typo": "no key's name"} {
			_, err = op.PlanExport(t.Context(), prefix, folder, "", 0)
			wantText(t, err, want)
		}
		for name, alter := range map[string]func(*fsm.CeremonyRequest){
			"key":       func(o *fsm.CeremonyRequest) { o.Export.Name += "x" },
			"version":   func(o *fsm.CeremonyRequest) { o.Export.N++ },
			"recipient": func(o *fsm.CeremonyRequest) { o.Export.To[0]++ },
			"rule":      func(o *fsm.CeremonyRequest) { o.Rule = &fsm.RuleRef{Approvals: 1} },
		} {
			for c := range s.nodes[0].View().Ceremonies() {
				if o, _ := fsm.ParseCeremonyRequest(c.Open); o.Export != nil {
					alter(o)
					if _, err := op.CheckAgainstStep(p, o); err == nil {
						t.Errorf("another %s is permitted", name)
					}
				}
			}
		}
	})
}
