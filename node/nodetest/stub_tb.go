package nodetest

import (
	"context"
	"fmt"
	"testing"
)

// Outside returns a stub [testing.TB] with which examples and TestMain can [Start] a cluster
// outside a test. A failure causes a panic. Cleanup functions never run, so the cluster lives as
// long as the process.
func Outside() testing.TB { return stubTB{} }

// stubTB has only the methods that this package calls; the others panic.
type stubTB struct{ testing.TB }

func (stubTB) Helper()                           {}
func (stubTB) Cleanup(func())                    {}
func (stubTB) Context() context.Context          { return context.Background() }
func (stubTB) Logf(string, ...any)               {}
func (stubTB) Fatal(reasons ...any)              { panic(fmt.Sprint(reasons...)) }
func (stubTB) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }
