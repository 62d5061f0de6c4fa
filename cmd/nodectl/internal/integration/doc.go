// Package integration tests the packages daemon and devicecmd together with other commands of nodectl. It
// contains only tests, and the name of each file begins with the name of the package that it tests.
//
// The comment of node/internal/integration explains why such tests are not beside their packages.
package integration
