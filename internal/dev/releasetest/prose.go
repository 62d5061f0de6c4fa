package releasetest

import (
	"regexp"
	"regexp/syntax"
	"slices"
	"strings"
)

// Messages for people may be reworded, so a released script does not fix their prose. It still fixes the facts
// that its patterns contain: flags, values, and whether the message is a warning or a hint. The scripts of this
// checkout check the current wording.

// outputCheck is a line of a script such as "! stderr 'PATTERN'".
type outputCheck struct {
	prefix  string // everything before the pattern, including any condition, "!" and -count
	stream  string // "stdout" or "stderr"
	pattern string
}

var outputCheckLine = regexp.MustCompile(`^((?:\[\S+\] )*(?:! )?(stdout|stderr) (?:-count=\d+ )?)(.+)$`)

func parseOutputCheck(line string) (check outputCheck, ok bool) {
	match := outputCheckLine.FindStringSubmatch(line)
	if match == nil {
		return outputCheck{}, false
	}
	unquoted := strings.NewReplacer("''", "'", "'", "").Replace(match[3])
	return outputCheck{prefix: match[1], stream: match[2], pattern: unquoted}, true
}

var (
	jsonField = regexp.MustCompile(`"\w+":`)
	token     = regexp.MustCompile(`(?:warning|hint):|-*\w+(?:[-./:@=]+\w+)*`)
	// fact matches a token that is not an ordinary word: a flag, a number, a path, a code, "warning:" or "hint:".
	fact = regexp.MustCompile(`^-|[\d_./:@=]`)
)

// matchesApartFromProse reports whether text has all the facts of the pattern. A word also counts as a fact if it
// is an operand of command, the line that printed text. A pattern of JSON has no prose, so the result is false.
func (c outputCheck) matchesApartFromProse(text, command string) bool {
	if strings.TrimSpace(text) == "" || jsonField.MatchString(c.pattern) {
		return false
	}
	for _, word := range token.FindAllString(c.literalText(), -1) {
		isFact := fact.MatchString(word) || slices.Contains(operands(command), word)
		if isFact && !regexp.MustCompile(`(^|\W)`+regexp.QuoteMeta(word)+`(\W|$)`).MatchString(text) {
			return false
		}
	}
	return true
}

// operands returns the words of a command line that follow "nodectl NOUN VERB". It omits single letters, because
// the node "a" cannot be distinguished from the article.
func operands(command string) []string {
	words := strings.Fields(command)
	first := min(slices.Index(words, "nodectl")+3, len(words))
	return slices.DeleteFunc(words[first:], func(word string) bool { return len(word) == 1 })
}

// literalText returns the literal parts at the top level of the pattern, separated by spaces.
func (c outputCheck) literalText() string {
	parsed, err := syntax.Parse(c.pattern, syntax.Perl)
	if err != nil {
		return c.pattern
	}
	parts := []*syntax.Regexp{parsed}
	if parsed.Op == syntax.OpConcat {
		parts = parsed.Sub
	}
	var literals []string
	for _, part := range parts {
		if part.Op == syntax.OpLiteral {
			literals = append(literals, string(part.Rune))
		}
	}
	return strings.Join(literals, " ")
}

// causedByRewording reports whether a line "stderr PATTERN" has failed only because of different prose. log begins
// with the command that the line checks. Stdout may hold data, so its lines need an entry in differences.txt.
func causedByRewording(line, log string) bool {
	check, ok := parseOutputCheck(line)
	stderr := stderrOfCommand.FindStringSubmatch(log)
	if !ok || check.prefix != "stderr " || stderr == nil {
		return false
	}
	command, _, _ := strings.Cut(log, "\n")
	return check.matchesApartFromProse(stderr[1], command)
}

// isRewordedLine reports whether two lines of scripts make the same check of stderr, apart from its prose.
func isRewordedLine(released, current, command string) bool {
	before, ok := parseOutputCheck(released)
	after, _ := parseOutputCheck(current)
	if !ok || before.stream != "stderr" || before.prefix != after.prefix {
		return false
	}
	return before.matchesApartFromProse(after.literalText(), command)
}
