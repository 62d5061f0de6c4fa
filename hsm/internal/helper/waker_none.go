//go:build !unix

package helper

// waker is a stub, because helpers run only on Unix systems.
type waker struct{}

func newWaker(endpoint) (*waker, error) { return &waker{}, nil }

func (*waker) close()     {}
func (*waker) wake()      {}
func (*waker) wait() bool { return false }
