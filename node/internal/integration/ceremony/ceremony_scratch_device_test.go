package ceremony_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// scratchCard is a token that can be opened again after every use.
type scratchCard struct {
	clustertest.AsHardware
	opened int
	types  []hsm.KeyType // nil: all
	keeps  atomic.Bool   // it cannot be erased
}

func (*scratchCard) Close() error { return nil }

func (s *scratchCard) Capabilities() hsm.Capabilities {
	c := s.AsHardware.Capabilities()
	if s.types != nil {
		c.Types = s.types
	}
	return c
}

func (s *scratchCard) Initialise(ctx context.Context, o hsm.InitOptions) error {
	if s.keeps.Load() && o.Shares == 1 {
		return errors.New("pulled")
	}
	return s.AsHardware.Initialise(ctx, o)
}

func newScratchCard() *scratchCard {
	return &scratchCard{AsHardware: clustertest.AsHardware{Device: soft.NewMemory(soft.Options{})}}
}

func (s *scratchCard) open(context.Context) (hsm.Token, error) {
	s.opened++
	source := func(text string) hsm.Source {
		return func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret([]byte(text)), nil }
	}
	return hsm.Token{Device: s, PIN: source("731945"), SOPIN: source("1029384756102938")}, nil
}

func (s *scratchCard) initialise(t *testing.T, label string, shares int) {
	t.Helper()
	if err := s.Initialise(t.Context(), hsm.InitOptions{
		Label: label, PIN: hsm.NewSecret([]byte("731945")), SOPIN: hsm.NewSecret([]byte("1029384756102938")), Shares: shares,
	}); err != nil {
		t.Fatal(err)
	}
}

// If all devices are hardware, no host puts the DKEK together for a proof. So a reshare
// ends unproven, and every former share stays, until a scratch card has proven the new
// shares at each node. The card keeps nothing of the DKEK.
func TestNoHostOfAHardwareDeviceHasTheDKEK(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		inHost := 0
		for _, m := range c.Members {
			clustertest.MakeHardware(m)
			wrapScratch(m.Node, func(d hsm.Device) hsm.Device { inHost++; return d })
		}
		clustertest.MakeKey(t, c.Leader(), "k")
		if _, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{}); err == nil ||
			!strings.Contains(err.Error(), c.Leader().Name+" has no scratch device") {
			t.Errorf("a drill without a scratch device: %v", err)
		}
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		row := clustertest.AwaitEnd(c, id)
		if row.Outcome != fsm.OutcomeUnproven || !strings.Contains(row.Detail, "node-0, node-1, node-2") {
			t.Fatalf("it ended as %s: %s", row.Outcome, row.Detail)
		}
		staged, _ := c.Leader().View().Sharing(2, 1)
		if staged.Status != fsm.SharingStaged {
			t.Fatalf("the new sharing is %s", staged.Status)
		}

		card := newScratchCard()
		for _, m := range c.Members {
			for _, other := range c.Members {
				if files := clustertest.FileNames(other.Config.Memory, "shares/"); len(files) != 2 {
					t.Errorf("%s has %v before the drill at %s", other.Name, files, m.Name)
				}
			}
			m.Close()
			m.Config.OpenScratch = card.open
			m.Start()
			wrapScratch(m.Node, func(d hsm.Device) hsm.Device { inHost++; return d })
			opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(),
				node.CeremonyOptions{Node: m.ID(), Sample: 1, Sharing: staged.Ref()})
			if err != nil {
				t.Fatal(err)
			}
			c.Approve(opened.ID, 1)
			if end := clustertest.AwaitEnd(c, opened.ID); end.Outcome != fsm.OutcomeSuccess || end.Detail != "1 of 1 sampled keys proven" {
				t.Errorf("the drill at %s: %s %s", m.Name, end.Outcome, end.Detail)
			}
		}
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))
		if inHost != 0 {
			t.Errorf("%d software devices had the DKEK", inHost)
		}
		info, err := card.Info(t.Context())
		if err != nil || info.State != hsm.SharesMissing || info.Label != node.ScratchLabel || info.FreeSlots != info.Slots {
			t.Errorf("afterwards the scratch card is %+v, %v", info, err)
		}
	})
}

// A single hardware node among software ones proves nothing, and keeps its former share.
// The others have the DKEK in their hosts and prove as usual.
func TestAMixedClusterProvesWhereItMay(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		card := c.Follower()
		clustertest.MakeHardware(card)
		wrapScratch(card.Node, func(d hsm.Device) hsm.Device { t.Error("the DKEK was in the host of a card"); return d })
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		row := clustertest.AwaitEnd(c, id)
		if row.Outcome != fsm.OutcomeUnproven || !strings.Contains(row.Detail, "no scratch device at "+card.Name+":") || len(row.Reports) != 2 {
			t.Fatalf("it ended as %s with %d reports: %s", row.Outcome, len(row.Reports), row.Detail)
		}
	})
}

// A token is not used, and not changed, if it is not marked as a scratch token, if the
// DKEK would have to be put together in this host, or if it is the device of a node.
func TestScratchDeviceIsNotJustAnyToken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card := newScratchCard()
		card.initialise(t, "somebody's", 1)
		c, m := clustertest.StartScratch(t, 2, card.open)
		if _, err := clustertest.OpenDrillAt(c, m); err == nil || card.opened == 0 {
			t.Errorf("opened %d times: %v", card.opened, err)
		}
		if info, err := card.Info(t.Context()); err != nil || info.Label != "somebody's" {
			t.Errorf("it was erased: %+v, %v", info, err)
		}
		for name, open := range map[string]func(context.Context) (hsm.Token, error){
			"software": func(ctx context.Context) (hsm.Token, error) {
				token, err := newScratchCard().open(ctx)
				token.Device = soft.NewMemory(soft.Options{})
				return token, err
			},
			"a token, in the place of a card": tokenAsScratch(newScratchCard()),
			"another's": func(ctx context.Context) (hsm.Token, error) {
				token, err := newScratchCard().open(ctx)
				token.Device = relabelled{c.Members[1].Config.Device.Device}
				return token, err
			},
		} {
			m.Close()
			m.Config.OpenScratch = open
			m.Start()
			if _, err := clustertest.OpenDrillAt(c, m); err == nil || !strings.Contains(err.Error(), m.Name+" has no scratch device that is usable") {
				t.Errorf("%s: %v", name, err)
			}
		}
		m.Close()
		m.Config.OpenScratch = card.open
		m.Start()
		card.initialise(t, node.ScratchLabel, 1)
		id, err := clustertest.OpenDrillAt(c, m)
		if err != nil {
			t.Fatal(err)
		}
		c.Done(id)
	})
}

// tokenAsScratch opens a scratch device that cannot combine shares.
func tokenAsScratch(card *scratchCard) func(context.Context) (hsm.Token, error) {
	return func(ctx context.Context) (hsm.Token, error) {
		token, err := card.open(ctx)
		token.Device = apart{token.Device}
		return token, err
	}
}

// If a device cannot combine shares, its host did that when the device received the DKEK.
// So a token of the same kind may prove shares there, but still no software device.
func TestATokensNodeProvesInAToken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, m := clustertest.StartScratch(t, 2, tokenAsScratch(newScratchCard()))
		m.Close()
		m.Config.Device.Device = apart{m.Config.Device.Device}
		m.Start()
		wrapScratch(m.Node, func(d hsm.Device) hsm.Device { t.Error("a software device had the DKEK"); return d })
		id, err := clustertest.OpenDrillAt(c, m)
		if err != nil {
			t.Fatal(err)
		}
		if end := clustertest.AwaitEnd(c, id); end.Outcome != fsm.OutcomeSuccess {
			t.Errorf("%s: %s", end.Outcome, end.Detail)
		}
		m.Close()
		m.Config.OpenScratch = nil
		m.Start()
		if _, err := clustertest.OpenDrillAt(c, m); err == nil || !strings.Contains(err.Error(), m.Name+" has no scratch device that is usable") {
			t.Errorf("without one: %v", err)
		}
	})
}

// relabelled is a device that reports that it may be erased.
type relabelled struct{ hsm.Device }

func (r relabelled) Info(ctx context.Context) (hsm.Info, error) {
	info, err := r.Device.Info(ctx)
	info.Label = node.ScratchLabel
	return info, err
}

func (relabelled) Close() error { return nil }

// A wrong SO-PIN costs a scratch token one try, however often the step is repeated.
func TestScratchDeviceWithAWrongSOPIN(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card := newScratchCard()
		if err := card.Initialise(t.Context(), hsm.InitOptions{
			Label: node.ScratchLabel, PIN: hsm.NewSecret([]byte("731945")), SOPIN: hsm.NewSecret([]byte("5555555555555555")), Shares: 1,
		}); err != nil {
			t.Fatal(err)
		}
		c, m := clustertest.StartScratch(t, 1, card.open)
		id, err := clustertest.OpenDrillAt(c, m)
		if err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(5 * time.Minute)
		info, err := m.Ceremony(t.Context(), id)
		if err != nil || !strings.Contains(info.Trouble, "rejected this SO-PIN before") {
			t.Errorf("it says %q, %v", info.Trouble, err)
		}
		if tries, err := card.Tries(t.Context()); err != nil || tries.SO != 14 {
			t.Errorf("%d tries are left of 15: %v", tries.SO, err)
		}
	})
}

// No share is requested if another token is plugged in than the approved one, or if its
// PINs have an impossible form.
func TestNoShareForAnotherScratchDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card, device := newScratchCard(), &swapped{}
		device.Device = card
		pin := &given{}
		c, m := clustertest.StartScratch(t, 3, func(ctx context.Context) (hsm.Token, error) {
			token, err := card.open(ctx)
			token.Device, token.PIN = device, pin.fetch
			return token, err
		})
		pin.set("1234")
		if _, err := clustertest.OpenDrillAt(c, m); err == nil || !strings.Contains(err.Error(), m.Name+" has no scratch device that is usable") {
			t.Errorf("with a PIN that is too short: %v", err)
		}
		pin.set("731945")
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID()})
		if err != nil {
			t.Fatal(err)
		}
		device.now.Store(true)
		c.Approve(opened.ID, 1)
		row := clustertest.AwaitEnd(c, opened.ID)
		if row.Outcome != fsm.OutcomeFailed || len(row.Releases) != 0 ||
			!strings.Contains(row.Detail, " of "+m.Name+", and the one here is smartcard-hsm another: ") {
			t.Errorf("%s after %d releases: %s", row.Outcome, len(row.Releases), row.Detail)
		}
	})
}

// If a token still has the DKEK, for example because it was removed before it was erased,
// it is erased when it is back: by the same process or the next one.
func TestScratchDeviceIsErasedLater(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, restart := range map[string]bool{"same process": false, "next process": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				card := newScratchCard()
				c, m := clustertest.StartScratch(t, 3, card.open)
				card.keeps.Store(true)
				id, err := clustertest.OpenDrillAt(c, m)
				if err != nil {
					t.Fatal(err)
				}
				c.Done(id)
				if info, err := card.Info(t.Context()); err != nil || info.State != hsm.Ready {
					t.Fatalf("the token is %s, %v", info.State, err)
				}
				if restart {
					m.Crash()
				}
				card.keeps.Store(false)
				if restart {
					m.Start()
				}
				virtualtime.Sleep(2 * time.Minute)
				if info, err := card.Info(t.Context()); err != nil || info.State != hsm.SharesMissing || info.FreeSlots != info.Slots {
					t.Errorf("afterwards the token is %+v, %v", info, err)
				}
			})
		})
	}
}

// A drill that could not try any key proves nothing, and fails.
func TestDrillInADeviceThatDoesNoKey(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		card := newScratchCard()
		card.types = []hsm.KeyType{}
		c, m := clustertest.StartScratch(t, 1, card.open)
		id, err := clustertest.OpenDrillAt(c, m)
		if err != nil {
			t.Fatal(err)
		}
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeFailed ||
			!strings.Contains(row.Detail, "the scratch device of "+m.Name+", smartcard-hsm ") {
			t.Errorf("it ended as %s: %s", row.Outcome, row.Detail)
		}
	})
}

// A node may be unable to ask whether its scratch token is the device of another node. It
// reports that, and not that it has no scratch token. Otherwise operators would approve a
// ceremony in which it proves nothing.
func TestScratchDeviceOfANodeThatCannotAsk(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, m := clustertest.StartScratch(t, 3, newScratchCard().open)
		virtualtime.Sleep(time.Minute)
		for c.Leader() == m { // the others elect one of them
			m.Restart()
		}
		leader, opener := c.Leader(), c.Members[1]
		if opener == leader {
			opener = c.Members[2]
		}
		c.Network.Partition(m.Host, leader.Host)
		virtualtime.Sleep(100 * time.Millisecond)
		_, err := clustertest.CeremoniesOf(opener.Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID()})
		if err == nil || strings.Contains(err.Error(), "has no scratch device") {
			t.Errorf("cut off from the leader: %v", err)
		}
		c.Network.HealAll()
	})
}

// If a token still has the DKEK, that token is erased, and not another one that was
// plugged in meanwhile.
func TestTheScratchDeviceThatKeptTheDKEKIsErased(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		kept, other := newScratchCard(), newScratchCard()
		var now atomic.Pointer[scratchCard]
		now.Store(kept)
		c, m := clustertest.StartScratch(t, 3, func(ctx context.Context) (hsm.Token, error) { return now.Load().open(ctx) })
		kept.keeps.Store(true)
		id, err := clustertest.OpenDrillAt(c, m)
		if err != nil {
			t.Fatal(err)
		}
		c.Done(id)
		now.Store(other)
		virtualtime.Sleep(2 * time.Minute)
		if id, err = clustertest.OpenDrillAt(c, m); err != nil {
			t.Fatal(err)
		}
		c.Done(id)
		kept.keeps.Store(false)
		now.Store(kept)
		virtualtime.Sleep(2 * time.Minute)
		if info, err := kept.Info(t.Context()); err != nil || info.State != hsm.SharesMissing {
			t.Errorf("it is %s, %v", info.State, err)
		}
		if files := clustertest.FileNames(m.Config.Memory, "scratch"); len(files) != 0 {
			t.Errorf("these files are left: %v", files)
		}
	})
}

// triedByItsUser is a scratch token that only its user can try: nobody else initialises it while it has
// a DKEK.
type triedByItsUser struct {
	*scratchCard
	in atomic.Bool
}

func (k *triedByItsUser) Login(ctx context.Context, pin *hsm.Secret) error {
	err := k.scratchCard.Login(ctx, pin)
	k.in.Store(err == nil)
	return err
}

func (k *triedByItsUser) Close() error { k.in.Store(false); return nil }

func (k *triedByItsUser) Initialise(ctx context.Context, o hsm.InitOptions) error {
	if info, err := k.Info(ctx); err != nil || info.State == hsm.Ready && !k.in.Load() {
		return &hsm.Error{Op: "initialise", Device: "token", Err: hsm.ErrNotLoggedIn}
	}
	k.in.Store(false)
	return k.scratchCard.Initialise(ctx, o)
}

// A scratch token in which an earlier process has left the DKEK is erased, also if only its user may
// initialise it.
func TestAScratchTokenThatOnlyItsUserCanTryIsErased(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		token := &triedByItsUser{scratchCard: newScratchCard()}
		c, m := clustertest.StartScratch(t, 3, func(ctx context.Context) (hsm.Token, error) {
			opened, err := token.open(ctx)
			opened.Device = token
			return opened, err
		})
		token.keeps.Store(true)
		id, err := clustertest.OpenDrillAt(c, m)
		if err != nil {
			t.Fatal(err)
		}
		c.Done(id)
		m.Crash()
		token.keeps.Store(false)
		m.Start()
		virtualtime.Sleep(2 * time.Minute)
		if info, err := token.Info(t.Context()); err != nil || info.State != hsm.SharesMissing {
			t.Errorf("afterwards the token is %+v, %v", info, err)
		}
	})
}

func TestAHolderOfUnprovenSharesNeedsAScratchDevice(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 2)
		m := c.Add()
		clustertest.MakeHardware(m)
		clustertest.WantProtection(c, c.Leader(), api.ProtectionScratchDevices, api.ProtectionGood, 0)
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeUnproven {
			t.Fatalf("it ended as %s: %s", row.Outcome, row.Detail)
		}
		clustertest.WantProtection(c, c.Leader(), api.ProtectionScratchDevices, api.ProtectionBad, 1)
	})
}
