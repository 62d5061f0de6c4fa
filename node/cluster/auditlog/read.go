package auditlog

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"strings"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

const (
	// maxLine is how many bytes of a line are searched for records. A record is smaller than 8 KiB.
	maxLine = 1 << 20
	// maxMisses bounds the work for one line: ParseLine stops after this many opening braces that start no record.
	maxMisses = 16
)

// ParsedRecord is a record that [ParseLine] has found, with the result of its verification.
type ParsedRecord struct {
	Record
	// Err is non-nil if the record is malformed or does not match its hash, and so has been modified.
	Err error
}

// ParseLine yields the records in a line. They may have other text around them, such as the header of a
// syslog daemon.
func ParseLine(line []byte) iter.Seq[ParsedRecord] {
	return func(yield func(ParsedRecord) bool) {
		for misses := 0; misses < maxMisses; {
			start := bytes.IndexByte(line, '{')
			if start < 0 {
				return
			}
			record, length := parseRecord(line[start:])
			if length == 0 {
				line, misses = line[start+1:], misses+1
				continue
			}
			line = line[start+length:]
			if !yield(record) {
				return
			}
		}
	}
}

// fieldPointer returns a pointer to the field with the given JSON name, or nil if there is no such field.
func (r *Record) fieldPointer(name string) any {
	switch name {
	case "audit":
		return &r.Format
	case "kind":
		return &r.Kind
	case "cluster":
		return &r.Cluster
	case "node":
		return &r.Node
	case "run":
		return &r.Run
	case "seq":
		return &r.Seq
	case "index":
		return &r.Index
	case "at":
		return &r.At
	case "action":
		return &r.Action
	case "target":
		return &r.Target
	case "detail":
		return &r.Detail
	case "actor":
		return &r.Actor
	case "caller":
		return &r.Caller
	case "name":
		return &r.Name
	case "via":
		return &r.Via
	case "device":
		return &r.Device
	case "outcome":
		return &r.Outcome
	case "follows":
		return &r.Follows
	case "previous":
		return &r.Previous
	case "hash":
		return &r.Hash
	}
	return nil
}

// parseRecord parses and verifies the record at the start of text, and returns its length in bytes, or 0 if there is
// no record. It ignores unknown fields, which a log collector may have added. A known field that is repeated or not in
// lower case invalidates the record, because other programs might display a different value from the verified one.
func parseRecord(text []byte) (record ParsedRecord, length int) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	if _, err := decoder.Token(); err != nil { // the opening brace
		return record, 0
	}
	seen := map[string]bool{}
	for decoder.More() {
		token, err := decoder.Token()
		name, ok := token.(string)
		if err != nil || !ok {
			return record, 0
		}
		folded := strings.ToLower(strings.ToUpper(name)) // ToUpper also folds non-ASCII variants such as the long s
		dst := record.fieldPointer(folded)
		if dst == nil {
			dst = new(json.RawMessage)
		} else if seen[folded] || name != folded {
			record.Err = fmt.Errorf("field %s is repeated or not in lower case", folded)
		}
		seen[folded] = true
		if err := decoder.Decode(dst); errors.As(err, new(*json.UnmarshalTypeError)) {
			record.Err = fmt.Errorf("field %s is malformed", folded)
		} else if err != nil {
			return record, 0
		}
	}
	if _, err := decoder.Token(); err != nil { // the closing brace
		return record, 0
	}

	// Distinguish audit records from other JSON objects in the same log.
	hasChangeFields := seen["seq"] && seen["index"] && seen["actor"] && seen["previous"] && seen["hash"]
	switch {
	case record.Format == Format: // a record that was sent to a sink, such as syslog
	case !seen["audit"] && !seen["kind"] && hasChangeFields:
		record.Kind = KindChange // a node's local audit files contain only changes, and omit format and kind
	default:
		return record, 0
	}
	if record.Err == nil {
		record.Err = record.verify()
	}
	return record, int(decoder.InputOffset())
}

// forEachLine calls visit for each non-blank line of file, which may be compressed with gzip or encoded in UTF-16.
// Lines are numbered from 1 and truncated to maxLine bytes.
func forEachLine(file io.Reader, visit func(number int, line []byte)) error {
	r, err := newTextReader(file)
	if err != nil {
		return err
	}
	for number := 1; ; number++ {
		line, err := r.ReadSlice('\n')
		if len(bytes.TrimSpace(line)) > 0 {
			visit(number, line)
		}
		for errors.Is(err, bufio.ErrBufferFull) { // discard the rest of a long line
			_, err = r.ReadSlice('\n')
		}
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return fmt.Errorf("line %d: %w", number, err)
		}
	}
}

// newTextReader returns a reader for the content of file, decompressed and converted to UTF-8 if necessary.
func newTextReader(file io.Reader) (*bufio.Reader, error) {
	r := bufio.NewReader(file)
	head, err := r.Peek(2)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	var content io.Reader = r
	if string(head) == "\x1f\x8b" { // the gzip magic number
		if content, err = gzip.NewReader(r); err != nil {
			return nil, err
		}
	}
	return bufio.NewReaderSize(textfile.NewReader(content), maxLine), nil
}
