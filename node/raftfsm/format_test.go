package raftfsm

import (
	"bytes"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
)

// recorder is a host that records its calls. Its snapshot is what it last restored.
type recorder struct {
	calls   []string
	content []byte
}

func (r *recorder) Apply(entry *raft.Log) any { return string(entry.Data) }

func (r *recorder) StoreConfiguration(index uint64, _ raft.Configuration) {
	r.calls = append(r.calls, fmt.Sprint("configuration ", index))
}

func (r *recorder) Restore(content io.ReadCloser) (err error) {
	r.content, err = io.ReadAll(content)
	return err
}

func (r *recorder) Snapshot() (raft.FSMSnapshot, error) { return r, nil }
func (r *recorder) Release()                            {}

func (r *recorder) Persist(sink raft.SnapshotSink) error {
	_, err := sink.Write(r.content)
	return err
}

type batchRecorder struct{ *recorder }

func (r batchRecorder) ApplyBatch(entries []*raft.Log) []any {
	r.calls = append(r.calls, fmt.Sprint("batch of ", len(entries)))
	results := make([]any, len(entries))
	for i, entry := range entries {
		if entry.Type == raft.LogCommand {
			results[i] = r.Apply(entry)
		}
	}
	return results
}

func TestEntriesReachTheirOwners(t *testing.T) {
	const tag, id = "\x00KCFSM\x01", "0123456789abcdef"
	const value = tag + "h\x00\x00\x00\x01" + id + "value"
	cases := []struct {
		data string
		want any
	}{
		{"", ""}, {"{}", "{}"}, {tag, tag}, {tag + "k", tag + "k"},
		{tag + "h\xff\xff\xff\xff", tag + "h\xff\xff\xff\xff"},
		{tag + "h\x00\x00\x00\x00" + tag + "c", tag + "c"}, // as Propose encodes an entry that looks like the nodes'
		{tag + "k\x00\x00\x00\x00\x00\x00\x00\x01" + id + "wrapped", rejection{raft.ErrLeadershipLost}},
		{value, rejection{errKeyRemoved}},
		{tag + "k\x00\x00\x00\x00\x00\x00\x00\x02" + id + "wrapped", nil},
		{value, "value"},
	}
	var entries []*raft.Log
	for _, c := range cases {
		entries = append(entries, &raft.Log{Term: 2, Data: []byte(c.data)})
	}
	configuration := raft.EncodeConfiguration(raft.Configuration{})
	entries = append(entries, &raft.Log{Index: 11, Type: raft.LogConfiguration, Data: configuration})
	r := &recorder{}
	for _, host := range []raft.FSM{r, batchRecorder{r}} {
		results := New(host, Config{}).ApplyBatch(entries)
		for i, c := range cases {
			if results[i] != c.want || string(entries[i].Data) != c.data {
				t.Errorf("%T: %q returned %q, and is now %q", host, c.data, results[i], entries[i].Data)
			}
		}
	}
	if !slices.Equal(r.calls, []string{"configuration 11", "batch of 8"}) {
		t.Errorf("calls: %q", r.calls)
	}
}

type bufferSink struct {
	raft.SnapshotSink
	buffer bytes.Buffer
}

func (s *bufferSink) Write(p []byte) (int, error) { return s.buffer.Write(p) }

func TestTheHostsSnapshotIsUnchangedUntilTheNodesWrite(t *testing.T) {
	for _, content := range []string{"", "{}", `{"row":"a longer value"}`} {
		f, sink := New(&recorder{}, Config{}), &bufferSink{}
		if err := f.Restore(io.NopCloser(strings.NewReader(content))); err != nil {
			t.Fatal(err)
		}
		snapshot, _ := f.Snapshot()
		if err := snapshot.Persist(sink); err != nil || sink.buffer.String() != content {
			t.Errorf("%q became %q, %v", content, &sink.buffer, err)
		}
	}
}

const documentedSnapshot = "\x00KCSNAP\x01" + "\x00\x00\x00\x00\x00\x00\x00\x170123456789abcdefwrapped" +
	"\x00\x00\x00\x00\x00\x00\x00\x00" + "\x00\x00\x00\x00\x00\x00\x00\x07section" + "host"

func split(content []byte) (Parts, error) {
	parts, host, err := (&FSM{}).splitSnapshot(bytes.NewReader(content))
	if err == nil {
		parts.Host, err = io.ReadAll(host)
	}
	return parts, err
}

func equalParts(a, b Parts) bool {
	return bytes.Equal(a.Host, b.Host) && bytes.Equal(a.Replica, b.Replica) &&
		maps.EqualFunc(a.DataKeys, b.DataKeys, bytes.Equal)
}

type fixedSection []byte

func (s fixedSection) WriteTo(w io.Writer) (int64, error) { return bytes.NewReader(s).WriteTo(w) }

func checkRoundTrip(t *testing.T, content []byte) {
	parts, err := split(content)
	if err != nil {
		return
	}
	var encoded bytes.Buffer
	if err := writeHeader(&encoded, fixedSection(parts.Replica), parts.DataKeys); err != nil {
		t.Fatal(err)
	}
	if again, err := split(append(encoded.Bytes(), parts.Host...)); err != nil || !equalParts(parts, again) {
		t.Errorf("%q became %q, %v", parts, again, err)
	}
}

func TestSnapshotFormat(t *testing.T) {
	want := Parts{[]byte("host"), []byte("section"), wrappedKeys{keyID([]byte("0123456789abcdef")): []byte("wrapped")}}
	if got, err := split([]byte(documentedSnapshot)); err != nil || !equalParts(got, want) {
		t.Errorf("%q, %v", got, err)
	}
	for size := len(snapshotMagic); size < len(documentedSnapshot)-len("host"); size++ {
		if _, err := split([]byte(documentedSnapshot[:size])); err == nil {
			t.Errorf("the first %d bytes were accepted", size)
		}
	}
	if _, err := split([]byte(strings.Replace(documentedSnapshot, "P\x01", "P\x02", 1))); err == nil {
		t.Error("a later format was accepted")
	}
	random := rand.New(rand.NewPCG(1, 2))
	for range 1000 {
		content := []byte(documentedSnapshot)
		content[random.IntN(len(content))] = byte(random.Uint32())
		checkRoundTrip(t, content)
	}
}

func FuzzSnapshot(f *testing.F) {
	f.Add([]byte(documentedSnapshot))
	f.Fuzz(checkRoundTrip)
}

func FuzzEntry(f *testing.F) {
	f.Add([]byte(hostTag + "\x00\x00\x00\x00{}"))
	f.Add(append([]byte(dataKeyTag), make([]byte, 30)...))
	f.Fuzz(func(t *testing.T, data []byte) {
		if parts, _ := (&FSM{}).splitEntry(&raft.Log{Data: data}); !bytes.HasSuffix(data, parts.Host) {
			t.Errorf("the host receives %q", parts.Host)
		}
	})
}
