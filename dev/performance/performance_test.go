package main

import (
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"
)

var checkout = os.DirFS("../..")

func TestAFailedBenchmarkLosesNoOtherResult(t *testing.T) {
	const output = `openbao: 9.9
--- FAIL: BenchmarkTransit/sign-p256=1
BenchmarkTransit/sign-p256=32-2   	       1	  1234567 this	  999.7 openbao	  0.0123 this/openbao
FAIL
`
	out := t.TempDir()
	if record(filepath.Join(out, resultsFile("main")), strings.NewReader(output), io.Discard) == nil {
		t.Error("the failure is not reported")
	}
	pages, err := render(checkout, os.DirFS(out))
	if err == nil || !strings.Contains(err.Error(), "Transit/sign-p256=1") {
		t.Errorf("the missing row is not named: %v", err)
	}
	for _, page := range []string{"README.md", "docs/design/performance.md"} {
		for _, want := range []string{"OpenBao 9.9", "| 1,234,567 | 1,000 |", "| not measured |"} {
			if !strings.Contains(pages[page], want) {
				t.Errorf("%s lacks %q", page, want)
			}
		}
	}
}

// A trial with KEYS and ROWS records only the large run, in a directory that may have no main run.
func TestTheLargeRunAloneIsRendered(t *testing.T) {
	pages, err := render(checkout, fstest.MapFS{resultsFile("large"): {Data: []byte(`
BenchmarkSize/fill-2 1 1000000 keys 899 keys/s
`)}})
	if want := "| keys | 1,000,000 |\n"; !strings.Contains(pages["docs/design/performance.md"], want) {
		t.Errorf("the page does not contain %q: %v", want, err)
	}
	if pages, err := render(checkout, fstest.MapFS{}); pages != nil || err == nil {
		t.Errorf("without any run, got %d pages and error %v", len(pages), err)
	}
}

func TestPagesListExactlyTheSlowerRows(t *testing.T) {
	pages, _ := render(checkout, fstest.MapFS{resultsFile("main"): {Data: []byte(`
BenchmarkTransit/read=1-2 1 0.7 this/openbao
BenchmarkTransit/read=32-2 1 0.998 this/openbao
BenchmarkTransit/verify=32-2 1 0.9 this/openbao
BenchmarkAudited/encrypt=1-2 1 1.2 this/openbao
`)}})
	want := "|---|---|\n| read a key: 0.70 with 1 caller | " + causeQuorumRead + " |\n" +
		"| verify: 0.90 with 32 callers | " + causeUnknown + " |\n\n"
	if page := "docs/design/performance.md"; !strings.Contains(pages[page], want) {
		t.Errorf("%s lacks\n%s", page, want)
	}
}

func TestPageSummarisesTheResultsAndComparesWithTheLibrary(t *testing.T) {
	pages, _ := render(checkout, fstest.MapFS{resultsFile("main"): {Data: []byte(`
BenchmarkTransit/read=1-2 1 0.7 this/openbao
BenchmarkTransit/read=32-2 1 0.998 this/openbao
BenchmarkTransit/sign-rsa=32-2 1 2000 library 1600 this 0.8 this/library 1.2 this/openbao
BenchmarkTransit/batch-sign-p256=32-2 1 500 this
`)}})
	for _, want := range []string{
		"Of the 3 comparisons", "is slower in 1.",
		"| sign with RSA-2048 | 1,600 | 2,000 | 0.80 |\n",
		"| sign 100 values with P-256 | 500 | not measured | not measured |\n",
	} {
		if !strings.Contains(pages["docs/design/performance.md"], want) {
			t.Errorf("the page does not contain %q", want)
		}
	}
}

func TestPagesHaveTheRecordedFigures(t *testing.T) {
	pages, err := render(checkout, checkout)
	if err != nil {
		t.Error(err)
	}
	for page, want := range pages {
		if got, err := fs.ReadFile(checkout, page); err != nil || string(got) != want {
			t.Errorf("%s differs from the results: edit its template, and run make generate", page)
		}
	}
}
