package httpapi

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"reflect"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// rejectQuery refuses a query where none is read: its sender believes that it counts.
func (r *request) rejectQuery() error {
	if r.http.URL.RawQuery == "" {
		return nil
	}
	if r.route.Request != nil {
		return local.Malformed("%s takes no query: everything belongs into the body", r.route.Path)
	}
	return &api.Error{Code: api.CodeBadRequest, Cause: api.CauseUnknownParameter, Message: r.route.Path + " takes no query"}
}

// decodeBody reads a JSON body strictly. It also reads one that an editor has saved: see
// [textfile.Plain]. It takes over content.
func decodeBody(content []byte, q any) error {
	content = textfile.Plain(content)
	switch {
	case bytes.HasPrefix(content, []byte("\x1F\x8B")):
		return errors.New("it is compressed: send it plain")
	case !isValidUnicode(content):
		return errors.New("it is not UTF-8") // encoding/json would replace the wrong bytes
	}
	body := json.NewDecoder(bytes.NewReader(content))
	body.DisallowUnknownFields()
	if err := body.Decode(q); err != nil {
		return err
	}
	if _, end := body.Token(); end != io.EOF {
		return errors.New("something follows the body")
	}
	return namedOnce(content, reflect.TypeOf(q))
}

// isValidUnicode reports whether JSON is UTF-8, and its escapes are characters: half of a pair (\ud83d) is none.
func isValidUnicode(content []byte) bool {
	if !utf8.Valid(content) {
		return false
	}
	for rest := content; ; {
		at := bytes.IndexByte(rest, '\\')
		if at < 0 {
			return true
		}
		rest = rest[at:]
		first, length := parseEscape(rest)
		rest = rest[length:]
		if !utf16.IsSurrogate(first) {
			continue
		}
		second, length := parseEscape(rest)
		if utf16.DecodeRune(first, second) == utf8.RuneError {
			return false
		}
		rest = rest[length:]
	}
}

// parseEscape returns the unit of UTF-16 that an escape at the beginning of text stands for, and the escape's
// length. For all others than \uXXXX the unit is 0.
func parseEscape(text []byte) (unit rune, length int) {
	if len(text) < 6 || text[0] != '\\' || text[1] != 'u' {
		return 0, min(2, len(text))
	}
	value, err := strconv.ParseUint(string(text[2:6]), 16, 16)
	if err != nil {
		return 0, 2
	}
	return rune(value), 6
}
