package envelope_test

import (
	"bytes"
	"encoding/hex"
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/node/envelope"
)

// testdata/vectors.py made these. It shares no code with this package.
const (
	vectorWrapped = "0100000001a0a0a0a0a0a0a0a0a0a0a0a04f842792940650be52d6d9f8c513ac53748e21c4b2721cbdd6179bd8e8b9c55c0fa5d93573afacac223dc736a12789d7"
	vectorValue   = "02728c8bd2108fc14030b4e233ff688aaca1a1a1a1a1a1a1a1a1a1a1a16c99eb4543ff00b483a232fd726426adb087ea3a767dd5"
	vectorStream  = "03728c8bd2108fc14030b4e233ff688aac28a2a2a2a2a2a2a2a2a2a2a2a2a2a2" +
		"a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a2a3a3a3a3a3a3a37b3f96020ce31bd7e2c32e2fc38184a0698b97d6e032bd3f"
)

func unhex(t testing.TB, s string) []byte {
	t.Helper()
	b, err := hex.DecodeString(s)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestVectors(t *testing.T) {
	s := sealer(t, newFake("1"), anyRow{unhex(t, vectorWrapped)}, envelope.Config{})
	opens(t, s, unhex(t, vectorValue), "users/42", "a value")
	r, err := s.NewReader(t.Context(), bytes.NewReader(unhex(t, vectorStream)), []byte("blobs/7"))
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(r); err != nil || string(got) != "a stream" {
		t.Errorf("%q, %v", got, err)
	}
}

// FuzzOpen checks that no changed data key or value opens.
func FuzzOpen(f *testing.F) {
	f.Add(unhex(f, vectorWrapped), unhex(f, vectorValue))
	f.Add([]byte{1}, []byte{2})
	c := newFake("1")
	f.Fuzz(func(t *testing.T, wrapped, sealed []byte) {
		s := sealer(t, c, anyRow{wrapped}, envelope.Config{})
		value, err := s.Open(t.Context(), sealed, []byte("users/42"))
		if err == nil && (string(value) != "a value" || hex.EncodeToString(sealed) != vectorValue) {
			t.Errorf("%x opened to %q", sealed, value)
		}
		if _, err := s.Rewrap(t.Context(), wrapped); err == nil && hex.EncodeToString(wrapped) != vectorWrapped {
			t.Errorf("%x is no data key", wrapped)
		}
	})
}

// FuzzStream checks that both readers return the same data and error for any stream.
func FuzzStream(f *testing.F) {
	f.Add(unhex(f, vectorStream))
	f.Add([]byte{3})
	s := sealer(f, newFake("1"), anyRow{unhex(f, vectorWrapped)}, envelope.Config{})
	f.Fuzz(func(t *testing.T, encrypted []byte) {
		var inOrder, anywhere []byte
		r, err := s.NewReader(t.Context(), bytes.NewReader(encrypted), []byte("blobs/7"))
		if err == nil {
			inOrder, err = io.ReadAll(r)
		}
		at, errAt := s.NewReaderAt(t.Context(), bytes.NewReader(encrypted), int64(len(encrypted)), []byte("blobs/7"))
		if errAt == nil {
			anywhere, errAt = io.ReadAll(at)
		}
		if err != errAt || !bytes.Equal(inOrder, anywhere) {
			t.Errorf("in order %q, %v; anywhere %q, %v", inOrder, err, anywhere, errAt)
		}
		if err == nil && hex.EncodeToString(encrypted) != vectorStream {
			t.Errorf("%x opened to %q", encrypted, inOrder)
		}
	})
}
