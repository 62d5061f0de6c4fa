package lastuse

import (
	"encoding/hex"
	"slices"
	"strconv"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

func useOf(key int) Event {
	return Event{Key: "app/key-" + strconv.Itoa(key), Version: 1, At: int64(key), Caller: "app", Kind: local.CallerClient, Verb: fsm.Sign}
}

func TestRecordIsBoundedAndSaysWhatItForgot(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	const keys = 2 * maxUsed
	r := newHistory(0)
	for i := range keys {
		r.add(useOf(i))
	}
	content, err := r.encode()
	if err != nil {
		t.Fatal(err)
	}
	read, err := decode(content)
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range []*history{r, read} {
		if kept := len(slices.Collect(r.used.all)); kept > maxUsed || keys-r.completeSince() < 100_000 {
			t.Errorf("%d uses are kept, and the last %d are known", kept, keys-r.completeSince())
		}
		for i := int(r.completeSince()) + 1; i < keys; i++ {
			want := useOf(i)
			if got, _ := r.used.get(versionName{want.Key, 1}); got != want {
				t.Fatalf("uses are known since %d, but that at %d is %+v", r.completeSince(), i, got)
			}
		}
	}
}

func TestChangingCallersTakeNoMoreMemory(t *testing.T) {
	r, use := newHistory(0), useOf(1)
	name := versionName{use.Key, use.Version}
	s, _ := r.used.shardOf(name)
	for i := range 1000 {
		use.Caller = strconv.Itoa(i)
		r.add(use)
		if got, _ := r.used.get(name); got != use || cap(s.names) > 100 {
			t.Fatalf("%+v, want %+v; %d bytes of names", got, use, cap(s.names))
		}
	}
}

func TestFileFormat(t *testing.T) {
	content, _ := hex.DecodeString("a3" + "0101" + "0205" + "0301" + // format 1, since 5, one event
		"a8" + "01616b" + "0202" + "0307" + "046161" + "0505" + "0601" + "07f5" + "0809")
	r, err := decode(content)
	if err != nil {
		t.Fatal(err)
	}
	want := Event{Key: "k", Version: 2, At: 7, Caller: "a", Kind: local.CallerClient, Verb: 1, Refused: true, DeleteAfter: 9}
	if got, _ := r.refused.get(versionName{"k", 2}); got != want || r.completeSince() != 5 {
		t.Errorf("%+v, since %d", got, r.completeSince())
	}
	for end := range content {
		if _, err := decode(content[:end]); err == nil {
			t.Errorf("the first %d bytes are taken for the whole file", end)
		}
	}
}

func TestRepeatedUseAllocatesNothing(t *testing.T) {
	r, use := newHistory(0), useOf(1)
	if allocations := testing.AllocsPerRun(100, func() { r.add(use) }); allocations > 0 {
		t.Errorf("%v allocations", allocations)
	}
}

func BenchmarkNote(b *testing.B) {
	for _, keys := range []int{1, 1_000_000} {
		b.Run(strconv.Itoa(keys), func(b *testing.B) {
			r, uses := newHistory(0), make([]Event, keys)
			for i := range uses {
				uses[i] = useOf(i)
			}
			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				use := uses[i%keys]
				use.At = int64(i)
				r.add(use)
			}
		})
	}
}
