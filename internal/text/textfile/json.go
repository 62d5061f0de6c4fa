package textfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
)

// JSON decodes a single JSON value in any encoding that [Plain] accepts, without modifying content. If strict is set,
// it rejects unknown fields. Errors include a line number, unless the input is empty or truncated.
func JSON(content []byte, into any, strict bool) error {
	text := Plain(bytes.Clone(content))
	decoder := json.NewDecoder(bytes.NewReader(text))
	if strict {
		decoder.DisallowUnknownFields()
	}
	err := decoder.Decode(into)
	end := decoder.InputOffset()
	if err == nil {
		if _, tokenErr := decoder.Token(); tokenErr != io.EOF {
			return fmt.Errorf("line %d: unexpected text after the end of the JSON document", lineAt(text, end))
		}
		return nil
	}
	var syntaxErr *json.SyntaxError
	var typeErr *json.UnmarshalTypeError
	switch {
	case errors.Is(err, io.EOF):
		return errors.New("the JSON document is empty")
	case errors.Is(err, io.ErrUnexpectedEOF):
		return errors.New("the JSON document is incomplete")
	case errors.As(err, &syntaxErr):
		end = syntaxErr.Offset
	case errors.As(err, &typeErr):
		end = typeErr.Offset
	}
	return fmt.Errorf("line %d: %w", lineAt(text, end), err)
}

// lineAt returns the number of the line, counted from 1, that contains the last byte before offset.
func lineAt(text []byte, offset int64) int {
	return 1 + bytes.Count(text[:min(max(offset-1, 0), int64(len(text)))], []byte("\n"))
}
