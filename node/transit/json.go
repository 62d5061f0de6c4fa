package transit

// Requests and responses consist mostly of base64, on which encoding/json spends more time than a software device
// spends on the encryption. This file has fast paths for the common cases, and falls back to encoding/json.

import (
	"bytes"
	"encoding/json"
	"slices"
	"strconv"
	"sync"

	"github.com/keycustodian/keycustodian/internal/text/plainjson"
)

// maxPooledSize is the capacity in bytes above which a buffer is discarded instead of being reused.
const maxPooledSize = 64 << 10

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// releaseBuffer zeroes b, which may hold a plaintext or a token, and returns it to the pool unless it is too large.
func releaseBuffer(b *bytes.Buffer) {
	clear(b.Bytes())
	b.Reset()
	if b.Cap() <= maxPooledSize {
		buffers.Put(b)
	}
}

// decodeJSON decodes a JSON object. It also accepts null, which Vault's own client sends. The result shares no memory
// with content.
func decodeJSON(content []byte) (object map[string]any, ok bool) {
	if flat, ok := decodeFlat(content); ok {
		return flat, true
	}
	return decodeAny(content)
}

// decodeAny is the slow path of decodeJSON. It discards the decoder's error, which might quote a secret.
func decodeAny(content []byte) (object map[string]any, ok bool) {
	decoder := json.NewDecoder(bytes.NewReader(content))
	decoder.UseNumber()
	err := decoder.Decode(&object)
	return object, err == nil && decoder.InputOffset() == int64(len(content))
}

// decodeFlat is the fast path of decodeJSON. It accepts only an object of booleans and strings without escapes.
func decodeFlat(content []byte) (map[string]any, bool) {
	object := map[string]any{}
	s := plainjson.Scanner(content) // the unread input; each successful Scan or Consume call advances it
	ok := s.ScanSequence("{", "}", func() bool {
		name, ok := s.ScanString()
		switch {
		case !ok || !s.Consume(":"):
			return false
		case s.Consume("true"):
			object[string(name)] = true
		case s.Consume("false"):
			object[string(name)] = false
		default:
			var text []byte
			text, ok = s.ScanString()
			object[string(name)] = string(text)
		}
		return ok
	})
	return object, ok && len(s) == 0
}

// jsonWriter appends JSON to a buffer. It sets err if a value cannot be marshalled.
type jsonWriter struct {
	*bytes.Buffer
	err error
}

// value writes any value, with fast paths for the types that occur in the responses to key operations.
func (w *jsonWriter) value(value any) {
	switch v := value.(type) {
	case nil:
		w.WriteString("null")
	case uint32:
		w.Write(strconv.AppendUint(w.AvailableBuffer(), uint64(v), 10))
	case encoded: // base64 with an optional version prefix, which needs no escaping
		w.WriteByte('"')
		w.Write(v.appendTo(w.AvailableBuffer()))
		w.WriteByte('"')
	case map[string]any:
		w.object(v)
	case batchResults: // never empty, so the loop always writes the opening bracket
		separator := byte('[')
		for _, object := range v {
			w.WriteByte(separator)
			w.object(object)
			separator = ','
		}
		w.WriteByte(']')
	default:
		w.marshal(v)
	}
}

func (w *jsonWriter) marshal(value any) {
	content, err := json.Marshal(value)
	w.Write(content)
	if err != nil {
		w.err = err
	}
}

// object writes a JSON object with sorted names. It uses encoding/json if the object is empty or a name needs escaping.
func (w *jsonWriter) object(object map[string]any) {
	names := sortedNames(make([]string, 0, typicalFieldCount), object)
	if len(names) == 0 || slices.ContainsFunc(names, func(name string) bool { return !plainjson.IsPlain(name) }) {
		w.marshal(object)
		return
	}
	separator := `{"`
	for _, name := range names {
		w.WriteString(separator)
		w.WriteString(name)
		w.WriteString(`":`)
		w.value(object[name])
		separator = `,"`
	}
	w.WriteByte('}')
}

// typicalFieldCount is the capacity of the buffers that are passed to sortedNames.
const typicalFieldCount = 8

// sortedNames returns the sorted keys of object. It stores them in the empty slice buf, and does not allocate if they
// fit.
func sortedNames(buf []string, object map[string]any) []string {
	for name := range object {
		buf = append(buf, name)
	}
	slices.Sort(buf)
	return buf
}
