package textfile

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"regexp"
	"strings"
)

// toolPrefix matches the prefixes that openssl dgst -hex and Vault write before an encoded value.
var toolPrefix = regexp.MustCompile(`^([\w/-]+\(.*\)= |vault:v\d+:)`)

// DecodeCandidates decodes a binary value, such as a signature, that a user has supplied in an unknown text encoding.
// A text can be valid in several encodings, so it returns every possible decoding, the most likely first.
//
// It recognises hexadecimal with or without colons, base64, base64url and a single PEM block. The text may also be
// inside JSON. If field is "signature", these forms are accepted:
//
//	"TEXT"
//	{"signature": "TEXT"}
//	{"signatures": ["TEXT"]}
func DecodeCandidates(content []byte, field string) (candidates [][]byte) {
	text := bytes.TrimSpace(Plain(bytes.Clone(content))) // Plain converts the text to UTF-8

	// Extract the text from any JSON around it.
	var object map[string]any
	if json.Unmarshal(text, &object) == nil {
		value, _ := object[field].(string)
		if list, _ := object[field+"s"].([]any); len(list) == 1 {
			value, _ = list[0].(string)
		}
		text = []byte(value)
	}
	var quoted string
	if json.Unmarshal(text, &quoted) == nil {
		text = []byte(quoted)
	}

	// Try PEM, then hexadecimal, then base64.
	if file, err := Blocks(bytes.Clone(text)); err == nil && len(file.Blocks) == 1 {
		return [][]byte{file.Blocks[0].Bytes}
	}
	text = text[len(toolPrefix.Find(text)):]
	compact := strings.Join(strings.Fields(string(text)), "")
	if compact == "" {
		return nil
	}
	digits := strings.ReplaceAll(strings.TrimPrefix(compact, "0x"), ":", "")
	if raw, err := hex.DecodeString(digits); err == nil {
		candidates = append(candidates, raw)
	}
	compact = strings.NewReplacer("-", "+", "_", "/").Replace(strings.TrimRight(compact, "="))
	if raw, err := base64.RawStdEncoding.DecodeString(compact); err == nil {
		candidates = append(candidates, raw)
	}
	return candidates
}
