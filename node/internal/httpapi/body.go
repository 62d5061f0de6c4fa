package httpapi

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// rejectQuery returns an error if the URL has a query string. Routes that read no query call it, because
// silently ignoring the parameters would let the caller assume that they took effect.
func (r *request) rejectQuery() error {
	if r.http.URL.RawQuery == "" {
		return nil
	}
	if r.route.Request != nil {
		return local.Malformed("%s does not accept query parameters: send them in the request body", r.route.Path)
	}
	return &api.Error{Code: api.CodeBadRequest, Cause: api.CauseUnknownParameter,
		Message: r.route.Path + " does not accept query parameters"}
}

// decodeBody decodes a JSON body into q. It rejects unknown fields, duplicate fields, invalid Unicode
// and trailing data. It accepts the byte-order marks and UTF-16 that some editors write (see
// [textfile.Plain]). It takes ownership of content, and may wipe it.
func decodeBody(content []byte, q any) error {
	content = textfile.Plain(content)
	switch {
	case bytes.HasPrefix(content, []byte("\x1F\x8B")): // gzip's magic number
		return errors.New("gzip is not supported: send the body uncompressed")
	case !isValidUnicode(content):
		return errors.New("invalid UTF-8") // encoding/json would silently replace the invalid bytes
	}

	decoder := json.NewDecoder(bytes.NewReader(content))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(q); err != nil {
		return err
	}
	if _, err := decoder.Token(); err != io.EOF {
		return errors.New("unexpected data after the JSON value")
	}
	return rejectDuplicateNames(content, q)
}

// isValidUnicode reports whether a JSON text is valid UTF-8 and contains no escape for an unpaired
// UTF-16 surrogate, such as a lone \ud83d.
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

// parseEscape returns the UTF-16 code unit and the length of the \uXXXX escape at the start of text. For
// anything else, it returns 0 and the length of a short escape such as \n, limited to len(text).
func parseEscape(text []byte) (unit rune, length int) {
	const shortLen, unicodeLen = 2, 6
	if len(text) < unicodeLen || text[0] != '\\' || text[1] != 'u' {
		return 0, min(shortLen, len(text))
	}
	value, err := strconv.ParseUint(string(text[2:unicodeLen]), 16, 16)
	if err != nil {
		return 0, shortLen
	}
	return rune(value), unicodeLen
}
