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

// DecodeCandidates returns the possible decodings of a text, the most likely first. It recognises hexadecimal with or
// without colons, base64, base64url and a single PEM block. The text may be inside a JSON string, in the given field of
// a JSON object, or in a one-element array in the field named field+"s".
func DecodeCandidates(content []byte, field string) (all [][]byte) {
	text := bytes.TrimSpace(Plain(bytes.Clone(content)))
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
		all = append(all, raw)
	}
	compact = strings.NewReplacer("-", "+", "_", "/").Replace(strings.TrimRight(compact, "="))
	if raw, err := base64.RawStdEncoding.DecodeString(compact); err == nil {
		all = append(all, raw)
	}
	return all
}
