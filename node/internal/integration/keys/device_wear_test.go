package keys_test

import (
	"context"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Further instructions that write to a card.
const (
	insInitialise = 0x50
	insUpdate     = 0xD7
	insDelete     = 0xE4
)

// isWrite reports whether a command changes the card's memory. A login does, since it resets the retry counter.
func isWrite(command []byte) bool {
	switch command[1] {
	case insGenerate, insUnwrap, insUpdate, insDelete:
		return true
	case insInitialise, insDKEK, insVerify: // without data, these are queries
		return len(command) > 7
	}
	return false
}

// A wearingCard counts the writes to a card. It can refuse some, and can be unplugged.
type wearingCard struct {
	*emulatedCard
	writes, refusals atomic.Int64
	unplugged        atomic.Bool
	refuses          atomic.Pointer[func(command []byte) bool]
}

func watchWear(card *emulatedCard) *wearingCard {
	c := &wearingCard{emulatedCard: card}
	card.watch(func(command []byte) ([]byte, error) {
		if c.unplugged.Load() {
			return nil, hsm.ErrGone
		}
		if !isWrite(command) {
			return nil, nil
		}
		c.writes.Add(1)
		if refuses := c.refuses.Load(); refuses != nil && (*refuses)(command) {
			c.refusals.Add(1)
			return []byte{0x6F, 0x00}, nil
		}
		return nil, nil
	})
	return c
}

// refuse makes the card refuse every write with the given instruction.
func (c *wearingCard) refuse(instruction byte) {
	c.refuses.Store(new(func(command []byte) bool { return command[1] == instruction }))
}

// repairAndReplug ends the refusals, and unplugs the card for as long as the node's message requests. pulled is
// the reader's notification, or nil.
func (c *wearingCard) repairAndReplug(pulled chan struct{}) {
	c.refuses.Store(nil)
	c.unplugged.Store(true)
	c.Reset()
	if pulled != nil {
		pulled <- struct{}{}
	}
	virtualtime.Sleep(15 * time.Second)
	c.unplugged.Store(false)
}

// startWithCard starts a cluster of one node with a card. The channel reports that the card was pulled.
func startWithCard(t *testing.T) (*mixedFixture, *nodetest.Member, chan struct{}) {
	f := startMixed(t, 1, nodetest.Options{}, 0)
	m, pulled := f.Members[0], make(chan struct{}, 1)
	m.Close()
	m.Config.Device.Pulled = pulled
	m.Start()
	f.AwaitDevice(m)
	return f, m, pulled
}

// stopAndEvict stops a member, and deletes the object with the given label from its card.
func (f *mixedFixture) stopAndEvict(m *nodetest.Member, label string) {
	t := f.T.(*testing.T)
	objects := f.Objects(m)
	m.Close()
	card, err := f.cards[m].open(t.Context())
	clustertest.Must(t, err)
	defer card.Close()
	clustertest.Must(t, card.Login(t.Context(), clustertest.SecretOf(nodetest.PIN)))
	for _, object := range objects {
		if object.Label == label {
			clustertest.Must(t, card.Delete(t.Context(), object.Slot))
		}
	}
}

func (f *mixedFixture) deviceWarnings(m *nodetest.Member) string {
	_, warnings := clustertest.StatusOn(f.Cluster, m, api.TopicDevice)
	return warnings
}

func wantAll(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%q is missing from %q", part, text)
		}
	}
}

// A node has a key to load, which a client keeps requesting, a key to delete, and a key to rotate. Whichever write
// its card refuses, the node writes little in a day, and warns. It catches up once the card is replugged.
func TestACardRefusesWritesForADay(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, c := range map[string]struct {
		instruction byte
		warnings    []string
	}{
		"unwrap":   {insUnwrap, []string{"failed to load missing@1", "failed to rotate rotated"}},
		"update":   {insUpdate, []string{"failed to load missing@1", "failed to rotate rotated"}},
		"generate": {insGenerate, []string{"failed to rotate rotated"}},
		"delete":   {insDelete, []string{"the node pauses", "destroyed keys such as destroyed@1"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f, m, pulled := startWithCard(t)
				f.Create(m, "missing", hsm.ECDSAP256)
				f.Create(m, "destroyed", hsm.ECDSAP256)
				_, err := m.CreateKey(t.Context(), node.KeySpec{Name: "rotated", Type: hsm.ECDSAP256, RotateEvery: 5 * time.Hour})
				clustertest.Must(t, err)
				clustertest.Must(t, clustertest.DeleteAfter(t.Context(), m.Node, "destroyed", 5*time.Minute))
				f.stopAndEvict(m, "missing@1")
				card := watchWear(f.cards[m])
				card.refuse(c.instruction)
				m.Start()

				for range 24 * 6 {
					virtualtime.Sleep(10 * time.Minute)
					f.signedBy(m, "missing")
				}
				t.Logf("%d writes, of which %d were refused", card.writes.Load(), card.refusals.Load())
				if card.writes.Load() > 150 || card.refusals.Load() == 0 {
					t.Error("want at most 150 writes, and some refused")
				}
				wantAll(t, f.deviceWarnings(m), append(c.warnings, clustertest.DeviceOf(m.Node).Serial())...)

				card.repairAndReplug(pulled)
				virtualtime.Sleep(6 * time.Minute) // longer than a member's turn at a rotation
				f.signsHere(m, "missing")
				f.AwaitReconciled(m)
				rotated, _ := m.View().Key("rotated")
				destroyed, _ := m.View().Key("destroyed")
				version, _ := m.View().Version(destroyed.ID, 1)
				if warnings := f.deviceWarnings(m); rotated.Newest < 2 || version.State != fsm.Destroyed || warnings != "" {
					t.Errorf("rotated has %d versions, destroyed is %s, and the warnings are %q", rotated.Newest, version.State, warnings)
				}
			})
		})
	}
}

// A key that the card refuses waits an hour after three attempts, and the card is no home of it.
func TestAKeyThatTheCardRefusesWaitsAnHour(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, _ := startWithCard(t)
		f.Create(m, "k", hsm.ECDSAP256)
		f.stopAndEvict(m, "k@1")
		card := watchWear(f.cards[m])
		card.refuse(insUnwrap)
		m.Start()
		virtualtime.Sleep(59 * time.Minute)
		if _, err := f.signedBy(m, "k"); err == nil || card.refusals.Load() != device.MaxWriteAttempts {
			t.Errorf("%d attempts within an hour, and the operation returns %v", card.refusals.Load(), err)
		}
		if refused := clustertest.DeviceOf(m.Node).Reconciler().RefusedVersions(); len(refused) != 1 {
			t.Errorf("the refused versions are %v", refused)
		}
		card.refuses.Store(nil)
		virtualtime.Sleep(6 * time.Minute)
		if progress := m.RestoreProgress(); progress.Done != 1 {
			t.Errorf("after the pause: %+v", progress)
		}
	})
}

// A card fails to sign when the node proves a key. One failure pauses nothing. Repeated ones do, since the node
// then unwraps the key again and again.
func TestAFailedSignatureIsNoRefusedWrite(t *testing.T) {
	t.Parallel()
	const insSign = 0x68
	for name, c := range map[string]struct {
		evicted  bool
		failures int64
		paused   bool
	}{
		"in the card":    {false, 1, false},
		"just unwrapped": {true, 1, false},
		"never signs":    {true, 1000, true},
		"each minute":    {false, device.MaxWriteAttempts + 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, m, _ := startWithCard(t)
				f.Create(m, "k", hsm.ECDSAP256)
				if c.evicted {
					f.stopAndEvict(m, "k@1")
				} else {
					m.Close()
				}
				var signatures atomic.Int64
				f.cards[m].watch(func(command []byte) ([]byte, error) {
					if command[1] == insSign && signatures.Add(1) <= c.failures {
						return []byte{0x6F, 0x00}, nil
					}
					return nil, nil
				})
				m.Start()
				virtualtime.Sleep(10 * time.Minute)
				_, err := f.signedBy(m, "k")
				if paused := strings.Contains(f.deviceWarnings(m), "the node pauses"); paused != c.paused || (err != nil) != c.paused {
					t.Errorf("paused is %v after %d signatures, and the operation returns %v", paused, signatures.Load(), err)
				}
			})
		})
	}
}

// A login that fails without costing a try is paused like any other write.
func TestACardRefusesEveryLogin(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f, m, pulled := startWithCard(t)
		f.Create(m, "k", hsm.ECDSAP256)
		m.Close()
		card := watchWear(f.cards[m])
		card.refuse(insVerify)
		m.Start()
		virtualtime.Sleep(24 * time.Hour)
		// One login precedes the probe's finding that the device is hardware. Three attempts follow, and then one
		// after each pause of 1, 2, 4 and 8 hours.
		if card.refusals.Load() != 8 {
			t.Errorf("%d logins, want 8", card.refusals.Load())
		}
		wantAll(t, f.deviceWarnings(m), "failed to log in")
		card.repairAndReplug(pulled)
		f.AwaitDevice(m)
		f.signsHere(m, "k")
	})
}

// A card that disconnects at a write, and comes back by itself, does not count as replugged.
func TestACardThatCrashesAtAWriteIsLeftAlone(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, m, _ := startWithCard(t)
		f.Create(m, "k", hsm.ECDSAP256)
		f.stopAndEvict(m, "k@1")
		card := f.cards[m]
		var crashes atomic.Int64
		var down atomic.Bool
		card.watch(func(command []byte) ([]byte, error) {
			if !down.Load() && command[1] == insUnwrap {
				crashes.Add(1)
				down.Store(true)
				card.Reset()
				time.AfterFunc(5*time.Second, func() { down.Store(false) })
			}
			if down.Load() {
				return nil, hsm.ErrGone
			}
			return nil, nil
		})
		m.Start()
		virtualtime.Sleep(30 * time.Minute)
		if crashes.Load() != 3 {
			t.Errorf("the card crashed %d times, want 3", crashes.Load())
		}
	})
}

// A provision pauses if the card keeps refusing one of its writes, and finishes once the card is replugged.
func TestACardRefusesToBeProvisioned(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, c := range map[string]struct {
		instruction byte
		duration    time.Duration
		attempts    int64 // three at first, and one after each pause
	}{
		// The ceremony expires after a day. Simulating that is slow, and all three writes share the same pauses.
		"initialise": {insInitialise, 23 * time.Hour, 7},
		"label":      {insUpdate, 65 * time.Minute, 4},
		"share":      {insDKEK, 65 * time.Minute, 4},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f, m, pulled := startWithCard(t)
				m.Close()
				f.insert(m)
				card := watchWear(f.cards[m])
				card.refuse(c.instruction)
				m.Start()
				f.Leader()
				id := clustertest.OpenProvision(t, m, node.CeremonyOptions{Expires: 24 * time.Hour})
				f.Approve(id, 1)
				virtualtime.Sleep(c.duration)
				if n := card.refusals.Load(); n != c.attempts || card.writes.Load() > 25 {
					t.Errorf("%d attempts with %d writes, want %d attempts", n, card.writes.Load(), c.attempts)
				}
				info, err := m.Ceremony(t.Context(), id)
				clustertest.Must(t, err)
				wantAll(t, info.Trouble, clustertest.DeviceOf(m.Node).Serial()+" failed to load the DKEK", "6F00")
				card.repairAndReplug(pulled)
				f.Done(id)
			})
		})
	}
}

// openAsScratch opens a card as a scratch device.
func (c *emulatedCard) openAsScratch(ctx context.Context) (hsm.Token, error) {
	source := func(text string) hsm.Source {
		return func(context.Context) (*hsm.Secret, error) { return clustertest.SecretOf(text), nil }
	}
	device, err := c.open(ctx)
	return hsm.Token{Device: device, PIN: source(nodetest.PIN), SOPIN: source(nodetest.SOPIN)}, err
}

func (c *emulatedCard) info(t *testing.T) hsm.Info {
	t.Helper()
	device, err := c.open(t.Context())
	clustertest.Must(t, err)
	defer device.Close()
	info, err := device.Info(t.Context())
	clustertest.Must(t, err)
	return info
}

// wantErased checks that a scratch card is erased and labelled, and that the node knows so.
func wantErased(t *testing.T, m *nodetest.Member, card *emulatedCard, when string) {
	t.Helper()
	info, files := card.info(t), clustertest.FileNames(m.Config.Memory, "scratch")
	if info.State != hsm.SharesMissing || info.Label != node.ScratchLabel || len(files) != 0 {
		t.Fatalf("%s: the card is %q with the label %q, and the node has the files %v", when, info.State, info.Label, files)
	}
}

// A drill fails after three attempts if the scratch card keeps refusing one of its writes.
func TestAScratchCardRefusesWrites(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, instruction := range map[string]byte{
		"initialise": insInitialise, "label": insUpdate, "share": insDKEK, "unwrap": insUnwrap, "delete": insDelete,
		"login": insVerify,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				card := watchWear(newCard(t, applet.Options{}))
				c, m := clustertest.StartScratch(t, 1, card.openAsScratch)
				opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID()})
				clustertest.Must(t, err)
				card.refuse(instruction)
				c.Approve(opened.ID, 1)
				row := clustertest.AwaitEnd(c, opened.ID)
				virtualtime.Sleep(10 * time.Minute)
				if row.Outcome != fsm.OutcomeFailed || card.writes.Load() > 60 {
					t.Errorf("the drill ended as %s after %d writes", row.Outcome, card.writes.Load())
				}
				wantAll(t, row.Detail, "3 attempts", card.info(t).Serial, "6F00")
				if instruction == insUnwrap {
					wantAll(t, row.Detail, "k@1")
				}
			})
		})
	}
}

// If a scratch card with the DKEK refuses to be erased, the status warns, and the node seldom retries until the
// card is replugged.
func TestAScratchCardRefusesItsErasureForADay(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		card := watchWear(newCard(t, applet.Options{}))
		c, m := clustertest.StartScratch(t, 1, card.openAsScratch)
		var erasures atomic.Int64
		card.refuses.Store(new(func(command []byte) bool { return command[1] == insInitialise && erasures.Add(1) > 1 }))
		id, err := clustertest.OpenDrillAt(c, m)
		clustertest.Must(t, err)
		c.Done(id)
		before := card.writes.Load()
		for _, wait := range []time.Duration{0, 24 * time.Hour} {
			virtualtime.Sleep(wait)
			_, warnings := clustertest.StatusOn(c, m, api.TopicDevice)
			wantAll(t, warnings, "may hold the DKEK", card.info(t).Serial)
		}
		if writes := card.writes.Load() - before; writes > 10 {
			t.Errorf("%d writes in a day", writes)
		}
		card.repairAndReplug(nil)
		virtualtime.Sleep(75 * time.Second)
		wantErased(t, m, card.emulatedCard, "after it was replugged")
		if _, warnings := clustertest.StatusOn(c, m, api.TopicDevice); warnings != "" {
			t.Errorf("the status still warns: %s", warnings)
		}
	})
}

// The scratch card is disconnected at each command of a drill in turn, before or after it has executed the
// command. The node, or its next process, always leaves the card erased and labelled.
func TestAScratchCardIsInterruptedAtEveryCommand(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for name, mode := range map[string]struct{ executed, restart bool }{
		"command lost": {false, false}, "response lost": {true, false},
		"command lost, restart": {false, true}, "response lost, restart": {true, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				card := newCard(t, applet.Options{})
				c, m := clustertest.StartScratch(t, 1, card.openAsScratch)
				drill := func(watch func([]byte) ([]byte, error)) fsm.CeremonyID {
					opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDrill(t.Context(), node.CeremonyOptions{Node: m.ID()})
					clustertest.Must(t, err)
					card.watch(watch)
					c.Approve(opened.ID, 1)
					virtualtime.Sleep(3 * time.Second)
					return opened.ID
				}
				c.Done(drill(nil))

				for at := int64(1); ; at++ {
					var count atomic.Int64
					id := drill(func(command []byte) ([]byte, error) {
						n := count.Add(1)
						if n < at {
							return nil, nil
						}
						if n == at && mode.executed {
							card.Card.Transmit(command)
						}
						card.Reset()
						return nil, hsm.ErrGone
					})
					if count.Load() < at {
						t.Logf("a drill has %d commands", count.Load())
						return
					}
					if mode.restart {
						m.Crash()
					}
					card.watch(nil)
					if mode.restart {
						m.Start()
					}
					if row := clustertest.AwaitEnd(c, id); !mode.restart && row.Outcome != fsm.OutcomeSuccess {
						t.Fatalf("command %d: the drill ended as %s: %s", at, row.Outcome, row.Detail)
					}
					virtualtime.Sleep(61 * time.Second)
					wantErased(t, m, card, "command "+strconv.FormatInt(at, 10))
				}
			})
		})
	}
}

// The node's record of an interrupted erasure does not let it erase another card, nor the same card once that has
// been put to another use.
func TestOnlyTheHalfErasedScratchCardIsErased(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, use := range map[string]struct {
		anotherCard, hasDKEK, hasObject bool
		label                           string
	}{
		"another card": {anotherCard: true}, "relabelled": {label: "somebody's"},
		"with a DKEK": {hasDKEK: true}, "with an object": {hasObject: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx := t.Context()
				card := newCard(t, applet.Options{})
				c, m := clustertest.StartScratch(t, 1, card.openAsScratch)
				watchWear(card).refuse(insUpdate) // the label
				id, err := clustertest.OpenDrillAt(c, m)
				clustertest.Must(t, err)
				clustertest.AwaitEnd(c, id)
				m.Close()
				if files := clustertest.FileNames(m.Config.Memory, "scratch"); len(files) != 1 {
					t.Fatalf("the node has the files %v", files)
				}

				if use.anotherCard {
					card = newCard(t, applet.Options{})
				}
				card.watch(nil)
				device, err := card.open(ctx)
				clustertest.Must(t, err)
				pin, soPIN := clustertest.SecretOf(nodetest.PIN), clustertest.SecretOf(nodetest.SOPIN)
				clustertest.Must(t, device.Initialise(ctx, hsm.InitOptions{Label: use.label, PIN: pin, SOPIN: soPIN, Shares: 1}))
				clustertest.Must(t, device.Login(ctx, pin))
				if use.hasDKEK {
					_, err := device.ImportShare(ctx, clustertest.SecretOf(strings.Repeat("x", hsm.ShareSize)))
					clustertest.Must(t, err)
				}
				if use.hasObject {
					card.other(t, []byte{0, insUpdate, 0xCF, 0x01, 7, 0x54, 2, 0, 0, 0x53, 1, 'x'}) // a data object
				}
				device.Close()

				erasures := card.counts(insInitialise)
				m.Config.OpenScratch = card.openAsScratch
				m.Start()
				virtualtime.Sleep(2 * time.Minute)
				if _, err := clustertest.OpenDrillAt(c, m); err == nil || erasures.Load() != 0 {
					t.Errorf("the card was erased %d times, and opening a drill returns %v", erasures.Load(), err)
				}
			})
		})
	}
}
