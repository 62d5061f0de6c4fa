package secret

import "context"

// Await calls f in a new goroutine and returns its result, or returns ctx.Err() if ctx is done
// first. It is meant for calls that can block indefinitely and cannot be cancelled, such as reading
// from a terminal or a pipe. If ctx is already done, f is not called.
//
// Cancelling ctx does not stop f, which continues to block and keeps its files open. If f later
// returns a [*Bytes] or a []byte, that value is wiped, because the caller will never receive it.
func Await[T any](ctx context.Context, f func() (T, error)) (T, error) {
	type result struct {
		value T
		err   error
	}
	var zero T
	if err := ctx.Err(); err != nil {
		return zero, err
	}

	// The channel is unbuffered, so that a value is either received by the caller or wiped.
	done := make(chan result)
	go func() {
		value, err := f()
		select {
		case done <- result{value, err}:
		case <-ctx.Done():
			switch abandoned := any(value).(type) {
			case *Bytes:
				abandoned.Wipe()
			case []byte:
				Wipe(abandoned)
			}
		}
	}()

	select {
	case r := <-done:
		return r.value, r.err
	case <-ctx.Done():
		return zero, ctx.Err()
	}
}
