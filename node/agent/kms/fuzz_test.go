package kms

import (
	"bytes"
	"encoding/binary"
	"maps"
	"net/url"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"pgregory.net/rapid"
)

// Fields that are read, encoded and read again are the same, and no request is read beyond
// its limit.
func FuzzMessage(f *testing.F) {
	f.Add([]byte("\x00\x00\x00\x00\x04\x0a\x02ab"))
	f.Add([]byte("\x00\x00\x00\x00\x07\x0a\x00\x10\x01\x1a\x01c"))
	f.Add([]byte("\x00\x00\x00\x00\x04\x0b\x10\x01\x0c"))
	f.Add([]byte("\x01\x00\x00\x00\x00"))
	f.Fuzz(func(t *testing.T, framed []byte) {
		message, err := readMessage(bytes.NewReader(framed))
		if err != nil {
			return
		}
		if len(message) > maxMessageBytes || len(message) != len(framed)-5 {
			t.Fatalf("%d bytes of %d", len(message), len(framed))
		}
		read, err := parseFields(message)
		if err != nil {
			return
		}
		maps.DeleteFunc(read, func(number protowire.Number, value []byte) bool { return number > 3 || len(value) == 0 })
		again, err := parseFields(read.encode())
		if err != nil || !maps.EqualFunc(read, again, bytes.Equal) {
			t.Errorf("%x was read, but %x after it was encoded again: %v", read, again, err)
		}
	})
}

// Fields are read in any order and between fields of other types. Of several with one number
// the last counts.
func TestFieldsInAnyOrder(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var message []byte
		want := fields{}
		for range rapid.IntRange(0, 8).Draw(t, "fields") {
			number := rapid.IntRange(1, 15).Draw(t, "number")
			switch rapid.SampledFrom([]int{0, 1, 2, 2, 2, 5}).Draw(t, "type") {
			case 0:
				message = binary.AppendUvarint(append(message, byte(number<<3)), rapid.Uint64().Draw(t, "varint"))
			case 1:
				message = append(append(message, byte(number<<3|1)), make([]byte, 8)...)
			case 5:
				message = append(append(message, byte(number<<3|5)), make([]byte, 4)...)
			case 2:
				value := rapid.SliceOfN(rapid.Byte(), 0, 300).Draw(t, "value")
				message = append(binary.AppendUvarint(append(message, byte(number<<3|2)), uint64(len(value))), value...)
				want[protowire.Number(number)] = value
			}
		}
		if got, err := parseFields(message); err != nil || !maps.EqualFunc(got, want, bytes.Equal) {
			t.Fatalf("%x: %x, %v; want %x", message, got, err, want)
		}
	})
}

// Any text can be put into a header and read back unchanged.
func TestEscape(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		text := string(slices.Concat(rapid.SliceOf(rapid.Byte()).Draw(t, "text"), []byte("100% ä\n")))
		escaped := escape(text)
		if again, err := url.PathUnescape(escaped); err != nil || again != text {
			t.Fatalf("%q: %q, %v", text, again, err)
		}
		for _, c := range []byte(escaped) {
			if c < ' ' || c > '~' {
				t.Fatalf("%q has %q", escaped, c)
			}
		}
	})
}
