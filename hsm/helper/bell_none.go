//go:build !unix

package helper

// waker does nothing: without unix there are no sockets to wait for.
type waker struct{}

func newWaker(endpoint) (*waker, error) { return &waker{}, nil }

func (*waker) close()     {}
func (*waker) wake()      {}
func (*waker) wait() bool { return false }
