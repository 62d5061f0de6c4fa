package members_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Members stop, move and start at random, and take over each other's addresses. In the
// end every member serves again, if each reaches another one; a member that does not is
// given one current address. KEYCUSTODIAN_SEED repeats a run.
func TestMembersThatMoveAtRandomFindEachOther(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	noAddressRace(t)
	clustertest.NeedsOwnRaft(t) // a host has its own address, which Crash takes down with a member that moved there
	seeds := []uint64{1, 2, 3, 4, 5, 6, 7, 8}
	if text := os.Getenv("KEYCUSTODIAN_SEED"); text != "" {
		seed, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			t.Fatal(err)
		}
		seeds = []uint64{seed}
	}
	for _, seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				w := &walk{moves{t, nodetest.Start(t, 3+2*int(seed%2))}, rand.New(rand.NewPCG(seed, 0))}
				for range 15 {
					w.step()
				}
				for _, member := range w.c.Members {
					if member.Node == nil {
						member.Start()
					}
				}
				virtualtime.Sleep(30 * time.Second)
				w.join()
				w.serves("after")
			})
		})
	}
}

type walk struct {
	moves
	rng *rand.Rand
}

// step stops a running member, or starts a stopped one, mostly with another address.
func (w *walk) step() {
	i := w.rng.IntN(len(w.c.Members))
	if member := w.c.Members[i]; member.Node != nil {
		w.t.Logf("%s stops at %s", member.Name, member.Host)
		if w.rng.IntN(2) == 0 {
			member.Crash()
		} else {
			member.Close()
		}
	} else {
		if w.rng.IntN(4) > 0 {
			w.move(i, w.freeHost(i))
		}
		w.t.Logf("%s starts at %s", member.Name, member.Host)
		member.Start()
	}
	time.Sleep(time.Duration(w.rng.IntN(10_000)) * time.Millisecond)
	for i, member := range w.c.Members { // another member may have taken its address
		if member.Node == nil && w.taken(i, member.Host) {
			w.move(i, w.freeHost(i))
		}
	}
}

// freeHost returns one of a few hosts, so that members often get former addresses of others.
func (w *walk) freeHost(but int) string {
	for {
		if host := fmt.Sprintf("127.0.0.%d", 1+w.rng.IntN(len(w.c.Members)+2)); !w.taken(but, host) {
			return host
		}
	}
}

func (w *walk) taken(but int, host string) bool {
	for i, member := range w.c.Members {
		if i != but && member.Host == host && (member.Node != nil || i < but) {
			return true
		}
	}
	return false
}

// join gives an address to each member that has no connection to the first one: it neither
// looks for a connected member at the right address, nor does a connected member look for it.
func (w *walk) join() {
	in := map[int]bool{0: true}
	spread := func() {
		for range w.c.Members {
			for i, one := range w.c.Members {
				for j, other := range w.c.Members {
					if in[i] && (looksAt(one.Node, other.ID(), other.Addr()) || looksAt(other.Node, one.ID(), one.Addr())) {
						in[j] = true
					}
				}
			}
		}
	}
	for i := range w.c.Members {
		if spread(); !in[i] {
			w.t.Logf("%s reaches nobody, and is given an address", w.c.Members[i].Name)
			w.given(i, 0)
			in[i] = true
		}
	}
}
