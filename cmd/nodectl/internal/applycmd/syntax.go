package applycmd

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"sort"
	"strings"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// MaxBytes and MaxDepth limit the size and nesting depth of a file. They also apply after YAML aliases are expanded.
const (
	MaxBytes = 16 << 20
	MaxDepth = 16
)

// MaxSeparators limits the punctuation that can introduce a value, and thus the memory of the syntax tree. The parsers
// build that tree before anything can be checked, at about 200 bytes for each value.
const MaxSeparators = 1_000_000

// countSeparators counts the characters in text that can introduce a value, including those in strings and comments.
func countSeparators(text []byte) (count int) {
	previous := rune(0)
	for _, r := range string(text) {
		if strings.ContainsRune(",:?[{", r) || (previous == '-' && unicode.IsSpace(r)) {
			count++
		}
		previous = r
	}
	return count
}

// parseTree parses YAML or JSON into a syntax tree in which all aliases are expanded.
func parseTree(content []byte) (root *yaml.Node, err error) {
	text := textfile.Plain(bytes.Clone(content)) // removes a byte-order mark, and converts UTF-16
	lineNumber := 0
	for line := range bytes.Lines(text) {
		lineNumber++
		if !utf8.Valid(line) || bytes.ContainsFunc(line, isControl) {
			return nil, Place{Line: lineNumber}.Errorf("the line contains invalid UTF-8 or a control character")
		}
	}

	if countSeparators(text) > MaxSeparators {
		return nil, fmt.Errorf("the file has more than %d commas, colons, brackets and list items: "+
			"split it into several files", MaxSeparators)
	}
	if json.Valid(text) { // the YAML parser rejects some valid JSON, such as surrogate pairs
		root, err = parseJSON(text)
	} else {
		root, err = parseYAML(text)
	}
	if err != nil {
		return nil, err
	}
	remaining := MaxBytes
	err = expandAliases(root, 1, &remaining)
	return root, err
}

func isControl(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) }

func parseYAML(text []byte) (*yaml.Node, error) {
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	var first, second yaml.Node
	if err := decoder.Decode(&first); err == io.EOF {
		return nil, errors.New("the file is empty")
	} else if err != nil {
		return nil, syntaxError(text, err)
	}
	if err := decoder.Decode(&second); err == nil {
		return nil, Place{Line: second.Line}.Errorf("a second YAML document begins here, but only one is allowed")
	} else if err != io.EOF {
		return nil, syntaxError(text, err)
	}
	return first.Content[0], nil
}

// These patterns match the error messages of the YAML parser.
var (
	unknownAnchor = regexp.MustCompile(`unknown anchor '(.*)'`)
	parserPrefix  = regexp.MustCompile(`^yaml: (line \d+: )?`)
)

// These patterns match common mistakes in a file: a tab in the indentation, an unquoted * as a name, and a no-break
// space in the indentation or after "-" or "name:".
var (
	tabIndent    = regexp.MustCompile(`(?m)^ *\t`)
	bareStar     = regexp.MustCompile(`(?m)(^|[{,]) *\*:`)
	noBreakSpace = regexp.MustCompile(`(?m)^ *(-|[\w./*-]+:)?[\x{a0}\x{2007}\x{202f}]`)
)

// syntaxError rewrites an error of the YAML parser, which reports common mistakes without a line number or a remedy.
func syntaxError(text []byte, err error) error {
	if name := unknownAnchor.FindStringSubmatch(err.Error()); name != nil {
		return placeOf(text, bytes.Index(text, []byte("*"+name[1]))).
			Errorf("undefined YAML alias: put text that begins with * in quotes")
	}
	if bytes.HasPrefix(bytes.TrimSpace(text), []byte("{")) { // probably meant as JSON, so report the JSON error
		const strict = false
		if err := textfile.JSON(text, new(json.RawMessage), strict); err != nil {
			return err
		}
	}
	if found := tabIndent.FindIndex(text); found != nil {
		return placeOf(text, found[0]).Errorf("YAML must be indented with spaces, not tabs")
	}
	if found := bareStar.FindIndex(text); found != nil {
		return placeOf(text, found[0]).Errorf(`put * in quotes: "*"`)
	}
	return Place{Line: lineOfError(text, err)}.Errorf("%s (invalid YAML): check this line and the one before, "+
		"and their indentation", parserPrefix.ReplaceAllString(err.Error(), ""))
}

// lineOfError locates parseErr by searching for the fewest leading lines of text that reproduce it. The parser's own
// line number is often that of the start of the enclosing mapping.
func lineOfError(text []byte, parseErr error) int {
	ends := []int{0} // ends[n] is the length of the first n lines
	for line := range bytes.Lines(text) {
		ends = append(ends, ends[len(ends)-1]+len(line))
	}
	return sort.Search(len(ends)-1, func(lines int) bool {
		decoder := yaml.NewDecoder(bytes.NewReader(text[:ends[lines]]))
		for { // until a syntax error or io.EOF
			if err := decoder.Decode(new(yaml.Node)); err != nil {
				return err.Error() == parseErr.Error()
			}
		}
	})
}

// explainNoBreakSpaces replaces err if the file has a no-break space where YAML requires an ordinary space. The parser
// treats that character as part of a name, which can cause almost any error.
func explainNoBreakSpaces(content []byte, err error) error {
	text := textfile.Plain(bytes.Clone(content))
	if found := noBreakSpace.FindIndex(text); found != nil {
		return placeOf(text, found[0]).Errorf("replace the no-break spaces with ordinary ones")
	}
	return err
}

func placeOf(text []byte, offset int) Place {
	return Place{Line: 1 + bytes.Count(text[:max(offset, 0)], []byte("\n"))}
}

// parseJSON converts text, which must be valid JSON, into a YAML syntax tree with line numbers.
func parseJSON(text []byte) (*yaml.Node, error) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	stack := []*yaml.Node{{}} // a placeholder root, followed by the objects and arrays that are still open
	for line := 1; ; {
		from := decoder.InputOffset()
		token, err := decoder.Token()
		if err == io.EOF {
			return stack[0].Content[0], nil
		} else if err != nil {
			return nil, err
		}
		line += bytes.Count(text[from:decoder.InputOffset()], []byte("\n"))
		parent, n := stack[len(stack)-1], &yaml.Node{Kind: yaml.ScalarNode, Line: line}
		switch token {
		case json.Delim('}'), json.Delim(']'):
			stack = stack[:len(stack)-1]
			continue
		case json.Delim('{'):
			n.Kind, n.Style = yaml.MappingNode, yaml.FlowStyle
			stack = append(stack, n)
		case json.Delim('['):
			n.Kind, n.Style = yaml.SequenceNode, yaml.FlowStyle
			stack = append(stack, n)
		case nil: // null becomes an empty value
		default:
			n.Value = fmt.Sprint(token)
			if _, isText := token.(string); isText {
				n.Style = yaml.DoubleQuotedStyle
			}
		}
		parent.Content = append(parent.Content, n)
	}
}

// expandAliases replaces the aliases in the tree n with their values, enforces MaxBytes and MaxDepth, and rejects
// unsupported tags. *remaining is the unused part of MaxBytes.
func expandAliases(n *yaml.Node, depth int, remaining *int) error {
	place := Place{Line: n.Line}
	if n.Kind == yaml.AliasNode {
		*n = *n.Alias
		n.Line = place.Line
	}
	*remaining -= len(n.Value) + 1 // a node without a value also counts
	switch {
	case *remaining < 0:
		return place.Errorf("the file exceeds %d MiB when its YAML aliases are expanded: "+
			"split it into several files", MaxBytes>>20)
	case depth > MaxDepth:
		return place.Errorf("values cannot be nested more than %d levels deep", MaxDepth)
	case n.Style&yaml.TaggedStyle != 0 && n.Tag != "!!str" && n.Tag != "!!merge":
		return place.Errorf("YAML tags are not supported: put text that begins with ! in quotes")
	}
	for _, child := range n.Content {
		if err := expandAliases(child, depth+1, remaining); err != nil {
			return err
		}
	}
	return nil
}
