package audit

import (
	"bytes"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func TestASlowSinkGetsSmallerBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFixture(t, true)
		l.store.mu.Lock()
		l.store.perLine = 20 * time.Millisecond
		l.store.mu.Unlock()
		l.apply(l.state.with(1000, "key create"))
		time.Sleep(time.Minute)
		if err := l.use(); err != nil {
			t.Fatal(err)
		}
		l.complete(2 * maxBatch)
	})
}

func TestRepeatedRefusalsAreCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newFixture(t, true)
		fail := func(key string, outcome api.Code) {
			if err := l.RecordUse(t.Context(), local.AuditedUse{Key: key, Verb: fsm.Sign, Outcome: outcome}); err != nil {
				t.Fatal(err)
			}
		}
		want := func(text string, count int) {
			t.Helper()
			synctest.Wait()
			l.store.mu.Lock()
			defer l.store.mu.Unlock()
			if got := bytes.Count(bytes.Join(l.store.lines, nil), []byte(text)); got != count {
				t.Errorf("%d records with %s, want %d", got, text, count)
			}
		}
		for i := range 100 {
			fail("k@1", api.CodeLimited)
			fail("k@1", api.CodeDecryption)
			fail(fmt.Sprint("k", i), api.CodeNotFound)
		}
		want(`"limited"`, 1)
		want(`"decryption_failed"`, 100)
		want(`"not_found"`, maxRefusals)
		time.Sleep(countFor)
		want(`"99 more since `, 1)
		want(fmt.Sprintf(`"%d more since `, 100-maxRefusals), 1)

		time.Sleep(countFor)
		synctest.Wait()
		for range 3 {
			fail("k@1", api.CodeLimited)
		}
		want(`"limited"`, 3)
		l.close()
		l.open()
		want(`"2 more since `, 1)
		l.complete(0)
	})
}
