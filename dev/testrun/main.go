// Testrun runs go test for the Makefile, and records the outcome of each test.
//
//	testrun [-record FILE] [-mode NAME] [-rest | -tagged | -list FILE] -- FLAGS PACKAGES
//	testrun -record FILE -slowest N
//
// The flags after -- are those of go test, each as one argument: -tags=pkcs11. It prints a line for
// each package, and the output of the tests that fail.
//
// With -rest it runs the tests that have not passed according to the record: those of a later tier,
// see package testtier. With -tagged it runs the tests that a build without tags lacks. Both fail if
// one of these tests is skipped in its own tier. With -list it runs the tests that a file names, see [readList].
package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
)

func main() {
	if err := run(os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "testrun:", err)
		os.Exit(1)
	}
}

func run(args []string, out io.Writer) error {
	options := flag.NewFlagSet("testrun", flag.ContinueOnError)
	path := options.String("record", "", "add the results to this `file`")
	mode := options.String("mode", "", "the `name` of this run in the record, if it repeats tests in another way")
	rest := options.Bool("rest", false, "run the tests that have not passed according to the record")
	tagged := options.Bool("tagged", false, "run the tests that a build without tags lacks")
	list := options.String("list", "", "run the tests that this `file` names")
	slowest := options.Int("slowest", 0, "print the `number` slowest tests of the record, and run nothing")
	if err := options.Parse(args); err != nil {
		return err
	}
	earlier, err := readRecord(*path)
	if err != nil {
		return err
	}
	if *slowest > 0 {
		return printSlowest(out, earlier, *slowest)
	}

	flags, packages := splitArguments(options.Args())
	var chosen []test
	if *rest || *tagged || *list != "" {
		switch {
		case *rest:
			chosen, err = notPassed(flags, packages, earlier)
		case *tagged:
			chosen, err = onlyWithTags(flags, packages)
		default:
			chosen, err = readList(flags, *list)
		}
		if err != nil || len(chosen) == 0 {
			return err
		}
		flags, packages = append(flags, "-run="+pattern(chosen)), packagesOf(chosen)
	}

	results, err := goTest(append(flags, packages...), out)
	for i := range results {
		results[i].Mode = *mode
	}
	printCounts(out, results)
	if err := errors.Join(err, appendRecord(*path, results)); err != nil || !*rest && !*tagged {
		return err
	}
	return checkAllRan(chosen, results)
}

func splitArguments(args []string) (flags, packages []string) {
	for _, arg := range args {
		if strings.HasPrefix(arg, "-") {
			flags = append(flags, arg)
		} else {
			packages = append(packages, arg)
		}
	}
	return flags, packages
}

// goTest runs go test. It returns the results also if tests have failed.
func goTest(args []string, out io.Writer) ([]result, error) {
	cmd := exec.Command("go", append([]string{"test", "-json"}, args...)...)
	cmd.Stderr = os.Stderr
	events, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	results, err := processEvents(events, out)
	if err := errors.Join(err, cmd.Wait()); err != nil {
		return results, fmt.Errorf("go test: %w", err)
	}
	return results, nil
}
