package transit_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

// exchange is one case of a file in testdata/compare, whose README describes the form.
type exchange struct {
	place          string // file and line
	above          string // the comments and empty lines before it
	request        string
	agent, openBao string // the recorded answers
	differs        string // the name of a row in the manual's list, if the answers differ
}

// rootToken is the token of both servers.
const rootToken = "root"

func caseFiles(t *testing.T) []string {
	files, err := filepath.Glob("testdata/compare/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatalf("no cases: %v", err)
	}
	return files
}

func readCases(t *testing.T, file string) []*exchange {
	content, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var cases []*exchange
	above := ""
	for i, line := range strings.Split(strings.TrimSpace(string(content)), "\n") {
		if line == "" || line[0] == '#' {
			above += line + "\n"
			continue
		}
		if line[0] != '\t' {
			cases, above = append(cases, &exchange{place: fmt.Sprintf("%s:%d", file, i+1), above: above, request: line}), ""
			continue
		}
		c := cases[len(cases)-1]
		switch word, rest, _ := strings.Cut(line[1:], " "); word {
		case "differs:":
			c.differs = rest
		case "agent:":
			c.agent = rest
		case "openbao:":
			c.openBao = rest
		default:
			c.agent, c.openBao = line[1:], common(line[1:])
		}
	}
	return cases
}

func (c *exchange) String() string {
	if c.differs == "" && common(c.agent) == c.openBao {
		return fmt.Sprintf("%s%s\n\t%s\n", c.above, c.request, c.agent)
	}
	return fmt.Sprintf("%s%s\n\tdiffers: %s\n\tagent: %s\n\topenbao: %s\n", c.above, c.request, c.differs, c.agent, c.openBao)
}

// common returns an answer without what only the agent is checked for.
func common(answer string) string {
	both, _, _ := strings.Cut(answer, namesMark)
	return both
}

var (
	requestForm = regexp.MustCompile(`^(?:(\w+) = )?([A-Z]+) (\S+)((?: [\w-]+:\S*)*) ?(.*)$`)
	variable    = regexp.MustCompile(`\$\{([\w.]+)\}`)
)

// sent is the request of a case.
type sent struct{ saveAs, method, path, headers, body string }

func parseRequest(text string) sent {
	m := requestForm.FindStringSubmatch(text)
	return sent{m[1], m[2], m[3], m[4], m[5]}
}

// fieldName matches the names in JSON, in a query, in a form and in headers.
var fieldName = regexp.MustCompile(`"(\w+)":|(?:^|[?& ])(\w+)=|(X-Vault-[\w-]+):`)

func fieldNames(request string) []string {
	names := map[string]bool{}
	for _, m := range fieldName.FindAllStringSubmatch(request, -1) {
		names[m[1]+m[2]+m[3]] = true
	}
	return slices.Sorted(maps.Keys(names))
}

// side is one of the two servers, with the values that it has given to the cases so far.
type side struct {
	handler http.Handler
	saved   map[string]string
	typed   bool // answers are shown by typesOf
}

func newSide(handler http.Handler) *side {
	return &side{handler: handler, saved: map[string]string{
		"long":      b64(strings.Repeat("x", 256<<10+1)),
		"items1001": strings.Repeat(`{"plaintext":""},`, 1000) + `{"plaintext":""}`,
	}}
}

func agentSide(t *testing.T) *side {
	return newSide(transit.New(transit.Config{Custodian: custodian.FromClient(nodetest.Start(t, 1).Client()), Token: rootToken}))
}

// answer sends a request, and returns the summary of the answer.
func (s *side) answer(t *testing.T, request string) string {
	what := parseRequest(variable.ReplaceAllStringFunc(request, func(name string) string {
		value, ok := s.saved[name[2:len(name)-1]]
		if !ok {
			t.Errorf("%s: no answer had %s", request, name)
		}
		return value
	}))
	r := httptest.NewRequest(what.method, "/v1/"+what.path, strings.NewReader(what.body))
	r.Header.Set("X-Vault-Token", rootToken)
	r.Header.Set("X-Vault-Request", "true")
	for _, header := range strings.Fields(what.headers) {
		name, value, _ := strings.Cut(header, ":")
		r.Header.Set(name, value)
	}
	w := httptest.NewRecorder()
	s.handler.ServeHTTP(w, r)
	var body map[string]any
	if what.method != http.MethodHead && w.Body.Len() > 0 {
		if err := json.Unmarshal(w.Body.Bytes(), &body); err != nil {
			return fmt.Sprintf("%d no JSON", w.Code)
		}
	}
	summary := s.summary(w.Code, body, fieldNames(request))
	if s.typed {
		summary = typesOf(w.Code, body)
	}
	if what.saveAs != "" {
		s.save(what.saveAs, body["data"])
		s.save(what.saveAs, body["auth"])
	}
	return summary
}

func (s *side) save(name string, value any) {
	switch v := value.(type) {
	case string:
		s.saved[name] = v
	case map[string]any:
		for field, member := range v {
			s.save(name+"."+field, member)
		}
	case []any:
		for i, member := range v {
			s.save(fmt.Sprint(name, ".", i), member)
		}
	}
}

// The agent gives the answers that were recorded when it was compared with OpenBao.
func TestRecordedAnswers(t *testing.T) {
	t.Parallel()
	for _, file := range caseFiles(t) {
		t.Run(filepath.Base(file), func(t *testing.T) {
			t.Parallel()
			ours := agentSide(t)
			for _, c := range readCases(t, file) {
				if got := ours.answer(t, c.request); got != c.agent {
					t.Errorf("%s: %s\n got %s\nwant %s", c.place, c.request, got, c.agent)
				}
			}
		})
	}
}

// Together, the lists in the manual and in DESIGN.md have a row for every difference in the cases, and no other.
func TestDifferencesAreListed(t *testing.T) {
	shown := map[string]bool{}
	for path, heading := range map[string]string{
		"../../docs/integration/transit.md": "Differences from Vault",
		"DESIGN.md":                         "Minor differences from OpenBao",
	} {
		page, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		_, section, _ := strings.Cut(string(page), "\n## "+heading+"\n")
		section, _, _ = strings.Cut(section, "\n## ")
		for _, row := range regexp.MustCompile(`(?m)^- \*\*(.+?)\*\*:`).FindAllStringSubmatch(section, -1) {
			shown[row[1]] = false
		}
	}
	for _, file := range caseFiles(t) {
		for _, c := range readCases(t, file) {
			_, listed := shown[c.differs]
			switch same := common(c.agent) == c.openBao; {
			case same && c.differs != "":
				t.Errorf("%s: the answers are the same, but the case says that they differ", c.place)
			case !same && !listed:
				t.Errorf("%s: the answers differ, and the manual has no row %q", c.place, cmp.Or(c.differs, "for that"))
			case !same:
				shown[c.differs] = true
			}
		}
	}
	for name, seen := range shown {
		if !seen {
			t.Errorf("no case shows the difference %q of the manual", name)
		}
	}
}
