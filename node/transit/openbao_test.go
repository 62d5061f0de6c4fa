package transit_test

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// openBaoSetting is the environment variable with the path of OpenBao's program.
const openBaoSetting = "KEYCUSTODIAN_OPENBAO"

var update = flag.Bool("update", false, "record the answers of the agent and of OpenBao in testdata/compare")

// OpenBao gives the recorded answers, and there are cases for all that its Transit engine takes.
// TestRecordedAnswers and TestDifferencesAreListed are the rest of the comparison, and need no OpenBao.
func TestOpenBao(t *testing.T) {
	if os.Getenv(openBaoSetting) == "" {
		testtier.Release(t)
		t.Fatalf("set %s to the path of bao, version 2.6.2", openBaoSetting)
	}
	t.Run("system", recordSystem)
	bao := startOpenBao(t)
	var all []*exchange
	for _, file := range caseFiles(t) {
		cases := readCases(t, file)
		all = append(all, cases...)
		t.Run(path.Base(file), func(t *testing.T) { compare(t, file, cases, agentSide(t), mounted(t, bao)) })
	}
	ours, theirs := agentSide(t), mounted(t, bao)
	for _, op := range operations(t, bao) {
		op.checkCases(t, all)
		for _, name := range op.fields { // no field is an object
			request := fmt.Sprintf(`PUT t%s {%q:{"z":1}}`, op.example(), name)
			if slices.ContainsFunc(all, func(c *exchange) bool { return c.request == request }) {
				continue // the answers differ, and that is recorded
			}
			got, want := ours.answer(t, request), theirs.answer(t, request)
			needless := name == "bytes" && strings.Contains(op.path, "{urlbytes}")
			if common(got) != common(want) && !needless {
				t.Errorf("%s: the agent answers %s, and OpenBao %s", request, got, want)
			}
		}
	}
}

func compare(t *testing.T, file string, cases []*exchange, ours, theirs *side) {
	var text strings.Builder
	for _, c := range cases {
		now := *c
		now.agent, now.openBao = ours.answer(t, c.request), common(theirs.answer(t, c.request))
		if text.WriteString(now.String()); now != *c && !*update {
			now.above, c.above = "", ""
			t.Errorf("%s: recorded:\n%vnow:\n%v", c.place, c, &now)
		}
	}
	if *update {
		if err := os.WriteFile(file, []byte(text.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
}

// startOpenBao starts a server for development on loopback, and returns a handler that forwards to it.
func startOpenBao(t *testing.T) http.Handler {
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	free.Close()
	c := exec.CommandContext(t.Context(), os.Getenv(openBaoSetting), "server", "-dev", "-dev-no-store-token", "-dev-listen-address="+free.Addr().String())
	c.Env = []string{"HOME=" + t.TempDir(), "BAO_DEV_ROOT_TOKEN_ID=" + rootToken}
	var log strings.Builder
	c.Stderr = &log
	out, err := c.StdoutPipe()
	if err == nil {
		err = c.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	for lines := bufio.NewScanner(out); !strings.HasPrefix(lines.Text(), "Root Token:"); {
		if !lines.Scan() {
			err := c.Wait()
			t.Fatalf("OpenBao has ended: %v\n%s", err, &log)
		}
	}
	t.Cleanup(func() { c.Wait() })
	go io.Copy(io.Discard, out)
	return &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		r.SetURL(&url.URL{Scheme: "http", Host: free.Addr().String()})
		r.Out.URL.RawQuery = r.In.URL.RawQuery // also a malformed one
	}}
}

// mounted returns OpenBao with an empty Transit engine at t/.
func mounted(t *testing.T, bao http.Handler) *side {
	s := newSide(bao)
	for _, request := range []string{"DELETE sys/mounts/t", `PUT sys/mounts/t {"type":"transit"}`} {
		if got := s.answer(t, request); got != "204" {
			t.Fatalf("%s: %s", request, got)
		}
	}
	return s
}

// described is an operation in OpenBao's OpenAPI document.
type described struct {
	method, path string
	fields       []string // of its body
}

var inPath = regexp.MustCompile(`\{\w+\}`)

func operations(t *testing.T, bao http.Handler) []described {
	r, w := httptest.NewRequest("GET", "/v1/t/?help=1", nil), httptest.NewRecorder()
	r.Header.Set("X-Vault-Token", rootToken)
	bao.ServeHTTP(w, r)
	var help struct {
		OpenAPI struct {
			Paths      map[string]map[string]json.RawMessage
			Components struct {
				Schemas map[string]struct{ Properties map[string]any }
			}
		}
	}
	if err := json.Unmarshal(w.Body.Bytes(), &help); err != nil || len(help.OpenAPI.Paths) == 0 {
		t.Fatalf("no OpenAPI document: %d %v", w.Code, err)
	}
	var found []described
	schema := regexp.MustCompile(`"requestBody":.*?"#/components/schemas/(\w+)"`)
	for at, methods := range help.OpenAPI.Paths {
		for name, method := range map[string]string{"get": "GET", "post": "PUT", "delete": "DELETE"} {
			if methods[name] == nil {
				continue
			}
			op := described{method: method, path: at}
			if m := schema.FindSubmatch(methods[name]); m != nil {
				op.fields = slices.Sorted(maps.Keys(help.OpenAPI.Components.Schemas[string(m[1])].Properties))
			}
			// These are segments of the longer forms of the path. In a body OpenBao replaces them.
			op.fields = slices.DeleteFunc(op.fields, func(name string) bool { return strings.HasPrefix(name, "url") })
			found = append(found, op)
		}
	}
	return found
}

// example returns the path with texts for its variables.
func (op described) example() string {
	texts := map[string]string{"{name}": "k", "{plaintext}": "wrapped", "{urlalgorithm}": "sha2-256", "{source}": "all", "{urlbytes}": "8"}
	return inPath.ReplaceAllStringFunc(op.path, func(name string) string { return texts[name] })
}

// checkCases checks that a case has the path, and that each field is in a case of the path or of
// another form of it, which has more or fewer segments at its end.
func (op described) checkCases(t *testing.T, cases []*exchange) {
	matcher := func(at, end string) *regexp.Regexp {
		return regexp.MustCompile("^t" + inPath.ReplaceAllString(at, `[^/?]+`) + end + `(\?|$)`)
	}
	short := regexp.MustCompile(`(/\{(urlalgorithm|source|urlbytes)\})+$`).ReplaceAllString(op.path, "")
	exact, forms := matcher(op.path, ""), matcher(short, `(/(sha[\w-]+|all|\d+))*`)
	asked, given := false, []string{}
	for _, c := range cases {
		if what := parseRequest(c.request); what.method == op.method {
			if asked = asked || exact.MatchString(what.path); forms.MatchString(what.path) {
				given = append(given, fieldNames(what.body)...)
			}
		}
	}
	if !asked {
		t.Errorf("no case has %s %s", op.method, op.path)
	}
	for _, name := range op.fields {
		if !slices.Contains(given, name) {
			t.Errorf("no case of %s %s has %s", op.method, op.path, name)
		}
	}
}
