package keys_test

import (
	"crypto"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// SignedBy signs with a key at a member, and returns the member whose device did it.
func (f *mixedFixture) signedBy(m *nodetest.Member, name string) (*nodetest.Member, error) {
	f.T.Helper()
	f.Eventually(m.Name+" knows the key", func() bool { _, ok := m.View().Key(name); return ok })
	used, err := clustertest.Use(f.T.Context(), m.Node, keys.Operation{Key: name, Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256})
	for _, by := range f.Members {
		if err == nil && by.ID() == used.Node {
			return by, nil
		}
	}
	return nil, err
}

// signsHere checks that the member's own device signs.
func (f *mixedFixture) signsHere(m *nodetest.Member, name string) {
	f.T.Helper()
	if by, err := f.signedBy(m, name); by != m {
		f.T.Fatalf("%s signs at %v, %v, not in the device of %s", name, by, err, m.Name)
	}
}

// The PIN of a card is changed elsewhere. The old PIN is then sent only once: by the
// driver, which believes that it is right. The node does not send it, not even after a
// restart. Other devices do the work meanwhile. With the new PIN the card works again.
func TestACardsPINIsChangedElsewhere(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{}, 0, 1)
		m := f.Members[0]
		f.Create(m, "k", hsm.ECDSAP256)
		f.signsHere(m, "k")
		const changed = "731902"
		card := f.cards[m]
		card.other(t, append([]byte{0, insVerify, 0, 0x81, byte(len(nodetest.PIN))}, nodetest.PIN...))
		card.other(t, append([]byte{0, 0x24, 0, 0x81, byte(len(nodetest.PIN) + len(changed))}, nodetest.PIN+changed...))
		sent := card.counts(insVerify)
		card.other(t, selectCommand)
		for range 2 {
			for range 3 {
				if by, err := f.signedBy(m, "k"); err != nil || by == m {
					t.Errorf("signed by %v, %v", by, err)
				}
				virtualtime.Sleep(time.Minute) // time for another check by upkeep
			}
			if status, err := m.Node.Device(t.Context()); err != nil || status.State != "locked" || status.Err == nil {
				t.Errorf("the device is said to be %q, %v, %v", status.State, status.Err, err)
			}
			m.Restart()
			f.Leader()
		}
		if sent.Load() != 1 {
			t.Errorf("the old PIN was sent %d times", sent.Load())
		}
		if err := clustertest.DeviceOf(m.Node).EnterPIN(t.Context(), clustertest.SecretOf(changed)); err != nil {
			t.Fatal(err)
		}
		f.AwaitDevice(m)
		f.signsHere(m, "k")
	})
}

// If one try is left, only a person may use it.
func TestACardWithOneTryLeft(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{}, 0)
		m, card := f.Members[0], f.cards[f.Members[0]]
		f.Create(m, "k", hsm.ECDSAP256)
		for range 2 {
			card.Card.Transmit([]byte("\x00\x20\x00\x81\x06000000"))
		}
		sent := card.counts(insVerify)
		if by, err := f.signedBy(m, "k"); err != nil || by == m {
			t.Errorf("signed by %v, %v", by, err)
		}
		virtualtime.Sleep(5 * time.Minute)
		if err := logIn(t.Context(), m.Node); !errors.Is(err, node.ErrLastTry) || sent.Load() != 0 {
			t.Errorf("log in on the last try: %v, sent %d times", err, sent.Load())
		}
		if err := clustertest.DeviceOf(m.Node).UnblockPIN(t.Context(), clustertest.SecretOf(nodetest.SOPIN), clustertest.SecretOf(nodetest.PIN)); err != nil {
			t.Fatal(err)
		}
		f.AwaitDevice(m)
		f.signsHere(m, "k")
	})
}

// While the node works, another program resets or selects the card, or the card is
// removed and inserted again. Every operation still succeeds, there or in another device,
// and the node need not be restarted.
func TestACardIsDisturbed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	errPulled := errors.New("the card was pulled")
	for name, disturb := range map[string]func(card *emulatedCard, command []byte) ([]byte, error){
		"reset":                     func(card *emulatedCard, _ []byte) ([]byte, error) { card.Reset(); return nil, nil },
		"reset, as the reader says": func(card *emulatedCard, _ []byte) ([]byte, error) { card.Reset(); return nil, smartcard.ErrReset },
		"selected":                  func(card *emulatedCard, _ []byte) ([]byte, error) { card.Card.Transmit(selectCommand); return nil, nil },
		"pulled":                    func(card *emulatedCard, _ []byte) ([]byte, error) { card.Reset(); return nil, errPulled },
		"pulled when it was done": func(card *emulatedCard, command []byte) ([]byte, error) {
			card.Card.Transmit(command)
			card.Reset()
			return nil, errPulled
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := startMixed(t, 3, nodetest.Options{}, 0)
				m, card := f.Members[0], f.cards[f.Members[0]]
				made := f.Create(m, "before", hsm.ECDSAP256)
				var count atomic.Int64
				card.watch(func(command []byte) ([]byte, error) {
					if count.Add(1)%53 != 0 || command[1] == insVerify && len(command) > 5 {
						return nil, nil
					}
					return disturb(card, command)
				})
				for i := range 10 {
					name := fmt.Sprint("k", i)
					request := clustertest.RequestID(byte(i + 1))
					f.Eventually(name+" is made", func() bool {
						_, err := m.CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256, RequestID: request})
						return err == nil
					})
					if _, err := f.signedBy(m, name); err != nil {
						t.Errorf("%s: %v", name, err)
					}
				}
				card.watch(nil)
				f.AwaitDevice(m)
				f.signsHere(m, "before")
				clustertest.Verify(t, made.Public(), signature(t, m, "before"))
				f.Eventually("nothing is left over", func() bool {
					o := clustertest.ObjectSummary(m.Node)
					return o.Loaded == 11 && o.Unproven+o.Orphans+len(o.Quarantined) == 0
				})
			})
		})
	}
}

// A card may take a minute to make a key. Callers that another device can serve do not
// wait for it. The others are served when the card is done.
func TestACardMakesAKeyForAMinute(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{}, 0)
		m, other := f.Members[0], f.Members[1]
		f.Create(m, "k", hsm.ECDSAP256)
		f.Eventually(other.Name+" has the key", func() bool { return other.RestoreProgress().Done == 1 })
		started := make(chan struct{}, 1)
		f.cards[m].watch(func(command []byte) ([]byte, error) {
			if command[1] == insGenerate {
				started <- struct{}{}
				time.Sleep(time.Minute)
			}
			return nil, nil
		})
		for _, alone := range []bool{false, true} {
			made := make(chan error, 1)
			go func() {
				_, err := m.CreateKey(t.Context(), node.KeySpec{Name: fmt.Sprint("slow-", alone), Type: hsm.ECDSAP256})
				made <- err
			}()
			<-started
			if alone { // the other members run, but their devices do not work
				for _, n := range f.Members[1:] {
					n.Device.Plan(hsmtest.Plan{Times: -1, Err: &hsm.Error{Op: "any", Device: "test", Err: hsm.ErrGone}})
				}
			}
			began := time.Now()
			by, err := f.signedBy(m, "k")
			if took := time.Since(began); err != nil || (by == m) != alone || took < 30*time.Second != !alone {
				t.Errorf("alone: %v: signed by %v after %v, %v", alone, by, took, err)
			}
			if err := <-made; err != nil {
				t.Error(err)
			}
		}
	})
}

// A card loses its power at an import of a share, before or after the import is done. It
// is filled from the beginning, in the same ceremony, unless it already has all shares.
// Then every key comes back.
func TestACardLosesPowerBetweenShares(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	for _, at := range []int64{1, 2} {
		for _, done := range []bool{false, true} {
			t.Run(fmt.Sprintf("share %d, done: %v", at, done), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := startMixed(t, 3, nodetest.Options{}, 0)
					m := f.Members[0]
					f.Create(f.Members[1], "k", hsm.ECDSAP256)
					m.Crash()
					f.insert(m)
					card := f.cards[m]
					var imports atomic.Int64
					card.watch(func(command []byte) ([]byte, error) {
						if command[1] != insDKEK || len(command) < hsm.ShareSize || imports.Add(1) != at {
							return nil, nil
						}
						if done {
							card.Card.Transmit(command)
						}
						card.Reset()
						return nil, errors.New("no power")
					})
					m.Start()
					f.Leader()
					f.Provision(m)
					f.allBack(m)
					f.signsHere(m, "k")
					want := at + 2
					if done && at == 2 { // the card has all shares and reports that
						want = 2
					}
					if n := imports.Load(); n != want {
						t.Errorf("%d shares were imported, want %d", n, want)
					}
				})
			})
		}
	}
}

// The same happens when the DKEK is created. In the end every node has a proven device.
func TestACardLosesPowerWhenTheDKEKIsCreated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := &mixedFixture{Fixture: &clustertest.Fixture{T: t}, cards: make(map[*nodetest.Member]*emulatedCard)}
		card := newCard(t, applet.Options{})
		f.Cluster = nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Plug: func(member int) nodetest.Opener {
			if member == 1 {
				return card.open
			}
			return nil
		}})
		imports := 0
		card.watch(func(command []byte) ([]byte, error) {
			if command[1] != insDKEK || len(command) < hsm.ShareSize {
				return nil, nil
			}
			if imports++; imports == 2 {
				card.Reset()
				return nil, errors.New("no power")
			}
			return nil, nil
		})
		f.CreateDKEK()
		for _, m := range f.Members {
			f.AwaitDevice(m)
		}
		f.Create(f.Members[1], "k", hsm.ECDSAP256)
		f.signsHere(f.Members[0], "k")
		if imports < 4 {
			t.Errorf("%d shares were imported, want two, and then two again", imports)
		}
	})
}

// signature returns a signature with a key, from any device.
func signature(t *testing.T, m *nodetest.Member, name string) []byte {
	t.Helper()
	key, err := m.Key(t.Context(), name)
	if err != nil {
		t.Fatal(err)
	}
	signature, err := key.WithContext(t.Context()).Sign(nil, clustertest.Digest[:], crypto.SHA256)
	if err != nil {
		t.Fatal(err)
	}
	return signature
}

// A use waits neither until its node's device has made a key, nor for other nodes that
// cannot be reached. The first device that is ready does it.
func TestAUseBesideAKeyThatIsMade(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startMixed(t, 3, nodetest.Options{}, 1)
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		virtualtime.Sleep(time.Minute)
		m := f.Members[1]
		m.Device.Plan(hsmtest.Plan{Op: hsmtest.OpGenerate, Flavour: hsmtest.Slow, Delay: time.Minute})
		made := make(chan error)
		go func() {
			_, err := m.CreateKey(f.T.Context(), node.KeySpec{Name: "slow", Type: hsm.ECDSAP256})
			made <- err
		}()
		synctest.Wait()
		signed := m.Device.Calls(hsmtest.OpSign)
		if longest, _ := f.MeasureLatency(m); longest >= keys.MinHedgeDelay || m.Device.Calls(hsmtest.OpSign) != signed {
			t.Errorf("others in reach: waited for %v, asked the device %d times", longest, m.Device.Calls(hsmtest.OpSign)-signed)
		}
		f.Network.Isolate(m.Host)
		if longest, _ := f.MeasureLatency(m); longest >= 2*keys.MinHedgeDelay {
			t.Errorf("cut off: waited for %v", longest)
		}
		f.Network.HealAll()
		if err := <-made; err != nil && !errors.Is(err, node.ErrOutcomeUnknown) {
			t.Error(err)
		}
	})
}
