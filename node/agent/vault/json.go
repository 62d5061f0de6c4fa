package vault

// Most of a request or an answer is base64, on which encoding/json spends more time than a software device on the
// encryption. This file reads and writes the usual forms directly, and leaves all others to encoding/json.

import (
	"bytes"
	"encoding/json"
	"slices"
	"strconv"
	"sync"

	"github.com/keycustodian/keycustodian/node/internal/plainjson"
)

// maxPooledSize is the largest buffer that is used again.
const maxPooledSize = 64 << 10

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// releaseBuffer erases a buffer, which may hold a plaintext or a token, and returns it to the pool.
func releaseBuffer(b *bytes.Buffer) {
	clear(b.Bytes())
	if b.Reset(); b.Cap() <= maxPooledSize {
		buffers.Put(b)
	}
}

// decodeJSON decodes an object, or null, which Vault's own client sends. The result does not refer to content.
func decodeJSON(content []byte) (object map[string]any, ok bool) {
	if flat, ok := decodeFlat(content); ok {
		return flat, true
	}
	return decodeAny(content)
}

func decodeAny(content []byte) (object map[string]any, ok bool) {
	decoder := json.NewDecoder(bytes.NewReader(content))
	decoder.UseNumber()
	ok = decoder.Decode(&object) == nil && decoder.InputOffset() == int64(len(content)) // its error may quote a secret
	return object, ok
}

// decodeFlat decodes an object that has only booleans and plain strings. It fails for anything else.
func decodeFlat(content []byte) (map[string]any, bool) {
	s, object := plainjson.Scanner(content), map[string]any{}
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

// jsonWriter appends to a buffer. err is set if a value cannot be written.
type jsonWriter struct {
	*bytes.Buffer
	err error
}

func (w *jsonWriter) value(value any) {
	switch v := value.(type) {
	case nil:
		w.WriteString("null")
	case uint32:
		w.Write(strconv.AppendUint(w.AvailableBuffer(), uint64(v), 10))
	case encoded:
		w.WriteByte('"')
		w.Write(v.appendTo(w.AvailableBuffer()))
		w.WriteByte('"')
	case map[string]any:
		w.object(v)
	case batchResults:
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
	if w.Write(content); err != nil {
		w.err = err
	}
}

func (w *jsonWriter) object(object map[string]any) {
	names := sortedNames(make([]string, 0, 8), object)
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

// sortedNames returns the names of an object in order. It allocates nothing if they fit in room.
func sortedNames(buf []string, object map[string]any) []string {
	for name := range object {
		buf = append(buf, name)
	}
	slices.Sort(buf)
	return buf
}
