package audit

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func TestASlowSinkGetsSmallerBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.store.mu.Lock()
		f.store.perLine = 20 * time.Millisecond
		f.store.mu.Unlock()
		f.apply(f.state.with(1000, "key create"))
		virtualtime.Sleep(time.Minute)
		if err := f.use(); err != nil {
			t.Fatal(err)
		}
		f.complete(2 * maxBatch)
	})
}

func TestRepeatedRefusalsAreCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		fail := func(key string, outcome api.Code) {
			if err := f.RecordOperations(t.Context(), local.AuditedOperation{Key: key, Verb: fsm.Sign, Outcome: outcome}); err != nil {
				t.Fatal(err)
			}
		}
		want := func(text string, count int) {
			t.Helper()
			synctest.Wait()
			f.store.mu.Lock()
			defer f.store.mu.Unlock()
			if got := bytes.Count(bytes.Join(f.store.lines, nil), []byte(text)); got != count {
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
		virtualtime.Sleep(refusalInterval)
		want(`"99 more since `, 1)
		want(fmt.Sprintf(`"%d more since `, 100-maxRefusals), 1)

		virtualtime.Sleep(refusalInterval)
		for range 3 {
			fail("k@1", api.CodeLimited)
		}
		want(`"limited"`, 3)
		f.close()
		f.open()
		want(`"2 more since `, 1)
		f.complete(0)
	})
}

func TestTheRecordsOfABatchAreSentTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		formerLines, formerSends := f.store.count()
		err := f.RecordOperations(t.Context(), slices.Repeat([]local.AuditedOperation{{Key: "k@1", Verb: fsm.Sign}}, 100)...)
		if lines, sends := f.store.count(); err != nil || lines-formerLines != 100 || sends-formerSends != 1 {
			t.Errorf("%d lines in %d sends, %v", lines-formerLines, sends-formerSends, err)
		}
		f.complete(0)
	})
}
