package clients

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// suitesRelease is the Debian release whose source packages provide the suites. It is stable, so their versions are too.
const suitesRelease = "trixie"

// TestHvacSuite runs hvac's own Transit tests. They unmount after each test, which only the agent allows.
func TestHvacSuite(t *testing.T) {
	source := debianSource(t, suitesRelease, "python-hvac")
	runner, err := filepath.Abs("testdata/hvac_suite.py")
	check(t, err)
	server := transitServer{address: "http://" + serveAgent(t, "tcp", "127.0.0.1:0", "a token"), token: "a token"}
	t.Log(run(t, source, server.environment(), "/usr/bin/python3", runner, "results"))
	compareResults(t, "testdata/hvac_suite.txt", readLines(t, filepath.Join(source, "results")))
}

// TestP11test runs OpenSC's p11test on RSA, EC and AES keys.
func TestP11test(t *testing.T) {
	source := debianSource(t, suitesRelease, "opensc")
	// p11test uses only headers from the rest of OpenSC, so it compiles without configure.
	write(t, source, "src/config.h", "#define ENABLE_OPENSSL 1\n")
	run(t, source, nil, "sh", "-c", "gcc -w -I src -o p11test src/tests/p11test/*.c -lcmocka -lcrypto -ldl")

	s := serveToken(t, filepath.Join(shortDir(t), "agent"))
	for _, kind := range []string{"rsa-2048", "ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "aes-256"} {
		_, err := s.custodian.CreateKey(t.Context(), api.KeyCreateRequest{Name: kind, Type: kind})
		check(t, err)
	}
	p11test := exec.CommandContext(t.Context(), "./p11test", "-m", clientModule(t, ""), "-p", "0000", "-o", "report")
	p11test.Dir, p11test.Env = source, []string{"P11_KIT_SERVER_ADDRESS=unix:path=" + s.socket}
	out, err := p11test.CombinedOutput()
	t.Logf("%s", out)
	// The exit code is the number of failed tests, which the report names.
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || !exit.Exited() {
		check(t, err)
	}
	report, err := os.ReadFile(filepath.Join(source, "report"))
	check(t, err)
	compareResults(t, "testdata/p11test.txt", parseP11testReport(string(report)))
}

// parseP11testReport returns each test's result, and a line for each combination of key and mechanism that worked,
// because a test also passes if none works. The report resembles JSON, but is malformed once a test has failed.
func parseP11testReport(report string) []string {
	report = strings.NewReplacer("\n", "", "\t", "", `"`, "").Replace(report)
	workingRow := regexp.MustCompile(`\[([^][]*,YES[^][]*)\]`)
	result := regexp.MustCompile(`result: (\w+)`)
	var lines []string
	for _, test := range strings.Split(report, "test_id: ")[1:] {
		name, _, _ := strings.Cut(test, ",")
		for _, match := range slices.Concat(result.FindAllStringSubmatch(test, -1), workingRow.FindAllStringSubmatch(test, -1)) {
			lines = append(lines, name+" "+match[1])
		}
	}
	return lines
}

// compareResults fails the test unless a suite's results are exactly the lines of the file, in any order.
func compareResults(t *testing.T, file string, got []string) {
	t.Helper()
	want := readLines(t, file)
	for _, line := range got {
		if !slices.Contains(want, line) {
			t.Errorf("a result is not in %s: %s", file, line)
		}
	}
	for _, line := range want {
		if !slices.Contains(got, line) {
			t.Errorf("a result in %s did not occur: %s", file, line)
		}
	}
}

// readLines returns the lines of a file, except for empty lines and comments.
func readLines(t *testing.T, file string) []string {
	t.Helper()
	content, err := os.ReadFile(file)
	check(t, err)
	return slices.DeleteFunc(strings.Split(string(content), "\n"), func(line string) bool {
		return line == "" || strings.HasPrefix(line, "#")
	})
}
