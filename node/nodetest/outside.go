package nodetest

import (
	"context"
	"fmt"
	"testing"
)

// Outside returns a stub [testing.TB] with which examples and TestMain can [Start] a cluster
// outside a test. A failure causes a panic. Cleanup functions never run, so the cluster lives as
// long as the process.
func Outside() testing.TB { return outside{} }

// outside has only the methods that this package calls; the others panic.
type outside struct{ testing.TB }

func (outside) Helper()                         {}
func (outside) Cleanup(func())                  {}
func (outside) Context() context.Context        { return context.Background() }
func (outside) Logf(string, ...any)             {}
func (outside) Fatal(reasons ...any)            { panic(fmt.Sprint(reasons...)) }
func (outside) Fatalf(format string, of ...any) { panic(fmt.Sprintf(format, of...)) }
