// Command performance generates docs/design/performance.md, its chart, and the figures that other pages quote, from
// the benchmark results of "make performance". Run it in the root of the repository. With -record, it first stores the
// benchmark output that it reads from stdin. Without flags, it regenerates the pages from the stored results.
//
// To measure, you need an idle machine, a checkout without uncommitted changes, and OpenBao. The second command
// measures the large cluster, without automatic backups, repairs and OpenBao:
//
//	KEYCUSTODIAN_OPENBAO=/path/to/bao make performance
//	make performance KEYS=1000000
//
// Then check the pages, and commit them together with the directory results. If a benchmark failed, its figures read
// "not measured", and the other results are still recorded. A bao that was built from source does not know its version,
// so add OPENBAO_VERSION=2.6.2. NOTE=TEXT adds a sentence about your run to the description of the method.
//
// To change the text of the pages, edit the templates, and run "make generate". The pages list every result that is
// slower than OpenBao's, with the cause recorded in comparisons.go. To run only some benchmarks, profile them or
// compare two builds, see the comment at the target performance in the Makefile.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
)

func main() {
	name := flag.String("record", "", "first store the benchmarks' output on stdin as the `RUN` main or large")
	out := flag.String("out", ".", "keep the results and write the pages below `FOLDER`")
	flag.Parse()
	var recordErr error
	if *name != "" {
		recordErr = record(filepath.Join(*out, resultsFile(*name)), os.Stdin, os.Stdout)
	}
	pages, err := render(os.DirFS("."), os.DirFS(*out))
	if err != nil && pages != nil && *out != "." { // a trial need not have every row
		fmt.Fprintln(os.Stderr, err)
		err = nil
	}
	for path, text := range pages {
		err = errors.Join(err, writeFile(filepath.Join(*out, path), text))
	}
	if err := errors.Join(recordErr, err); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func writeFile(path, text string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, []byte(text), 0o644)
}
