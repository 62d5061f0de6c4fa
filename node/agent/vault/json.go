package vault

// Most of a request or an answer is base64, on which encoding/json spends more time than a software device on the
// encryption. This file reads and writes the usual forms directly, and leaves all others to encoding/json.

import (
	"bytes"
	"encoding/json"
	"slices"
	"strconv"
	"sync"
)

// maxPooled is the largest buffer that is used again.
const maxPooled = 64 << 10

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// release erases a buffer, which may hold a plaintext or a token, and returns it to the pool.
func release(b *bytes.Buffer) {
	clear(b.Bytes())
	if b.Reset(); b.Cap() <= maxPooled {
		buffers.Put(b)
	}
}

// special is 1 for the bytes that need encoding/json if they are in a string.
var special = func() (is [256]byte) {
	for c := range is {
		if c < ' ' || c > '~' || c == '\\' || c == '"' {
			is[c] = 1
		}
	}
	return is
}()

func isPlain[T string | []byte](text T) bool {
	var found byte
	for i := range len(text) {
		found |= special[text[i]]
	}
	return found == 0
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
	rest, object := unread(content), map[string]any{}
	for separator := "{"; rest.skip(separator); separator = "," {
		name, ok := rest.text()
		switch {
		case !ok || !rest.skip(":"):
			return nil, false
		case rest.skip("true"):
			object[name] = true
		case rest.skip("false"):
			object[name] = false
		default:
			if object[name], ok = rest.text(); !ok {
				return nil, false
			}
		}
	}
	return object, len(object) > 0 && rest.skip("}") && len(rest) == 0
}

// unread is the rest of a JSON text.
type unread []byte

// skip reads spaces, and then this token if it comes next.
func (u *unread) skip(token string) (found bool) {
	*u, found = bytes.CutPrefix(bytes.TrimLeft(*u, " "), []byte(token))
	return found
}

// text reads a plain string.
func (u *unread) text() (string, bool) {
	opened := u.skip(`"`)
	text, rest, closed := bytes.Cut(*u, []byte(`"`))
	if *u = rest; !opened || !closed || !isPlain(text) {
		return "", false
	}
	return string(text), true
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
	if len(names) == 0 || slices.ContainsFunc(names, func(name string) bool { return !isPlain(name) }) {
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
func sortedNames(room []string, object map[string]any) []string {
	for name := range object {
		room = append(room, name)
	}
	slices.Sort(room)
	return room
}
