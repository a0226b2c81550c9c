package virtual

import (
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// firstDescriptor is the number of the first simulated descriptor. Lower numbers, except those of the standard streams,
// are real files. Numbers are unique among all processes, and are not used again.
const firstDescriptor = 1000

// stream is an open file, a socket, or the end of a pipe.
type stream interface {
	read(p []byte) (int, unix.Errno)
	write(p []byte) (int, unix.Errno)
	close()
}

// descriptor is a file descriptor: the reference of a process to a stream.
type descriptor struct {
	stream
	references *int // number of descriptors of the stream
	owner      *process

	// The state of Go's poller.
	evicted                     bool
	readDeadline, writeDeadline time.Time
}

func descriptorCalls() map[uintptr]systemCall {
	return map[uintptr]systemCall{
		unix.SYS_READ:            {pointersAt(2), onDescriptor(sysRead)},
		unix.SYS_WRITE:           {pointersAt(2), onDescriptor(sysWrite)},
		unix.SYS_WRITEV:          {pointersAt(2), onDescriptor(sysWritev)},
		unix.SYS_CLOSE:           {do: onDescriptor(sysClose)},
		unix.SYS_FCNTL:           {do: returns(success)}, // sets flags that make no difference here
		unix.SYS_IOCTL:           {do: returns(unix.ENOTTY)},
		unix.SYS_COPY_FILE_RANGE: {do: returns(unix.ENOSYS)},
		unix.SYS_SENDFILE:        {do: returns(unix.ENOSYS)},
		unix.SYS_SPLICE:          {do: returns(unix.EINVAL)},
	}
}

// open returns the number of a new descriptor for a new stream.
func (k *kernel) open(p *process, s stream) int {
	k.descriptors = append(k.descriptors, (&descriptor{stream: s, references: new(int)}).shareWith(p))
	return firstDescriptor + len(k.descriptors) - 1
}

func (d *descriptor) shareWith(p *process) *descriptor {
	*d.references++
	return &descriptor{stream: d.stream, references: d.references, owner: p}
}

func (d *descriptor) release() {
	*d.references--
	if *d.references == 0 {
		d.close()
	}
}

// descriptor returns a descriptor of a process. For a real file, it returns realKernel, which passes the call on to
// Linux.
func (k *kernel) descriptor(p *process, fd int) (*descriptor, unix.Errno) {
	switch i := fd - firstDescriptor; {
	case fd >= 0 && fd < len(p.stdio) && p.stdio[fd] != nil:
		return p.stdio[fd], 0
	case i < 0:
		return nil, realKernel
	case i < len(k.descriptors) && k.descriptors[i] != nil:
		return k.descriptors[i], 0
	}
	return nil, unix.EBADF
}

// onDescriptor implements a system call whose first argument is a descriptor.
func onDescriptor(do func(*kernel, call, *descriptor) (int, unix.Errno)) func(*kernel, call) (int, unix.Errno) {
	return func(k *kernel, c call) (int, unix.Errno) {
		d, err := k.descriptor(c.process, c.int(0))
		if err != 0 {
			return 0, err
		}
		return do(k, c, d)
	}
}

// onStream implements a system call whose first argument is the descriptor of one kind of stream.
func onStream[S stream](do func(S, call) (int, unix.Errno)) func(*kernel, call) (int, unix.Errno) {
	return onDescriptor(func(_ *kernel, c call, d *descriptor) (int, unix.Errno) {
		s, ok := d.stream.(S)
		if !ok {
			return 0, unix.EINVAL
		}
		return do(s, c)
	})
}

func sysRead(_ *kernel, c call, d *descriptor) (int, unix.Errno) {
	for {
		n, err := d.read(c.buffer())
		if err != unix.EAGAIN || c.int(0) >= firstDescriptor {
			return n, err
		}
		<-d.stream.(*socket).readable.next() // unlike other descriptors, the standard input is blocking
	}
}

func sysWrite(k *kernel, c call, d *descriptor) (int, unix.Errno) {
	if c.int(0) < firstDescriptor {
		k.output(c.process, c.buffer())
	}
	return d.write(c.buffer())
}

func sysWritev(_ *kernel, c call, d *descriptor) (int, unix.Errno) {
	var joined []byte
	for _, v := range unsafe.Slice((*unix.Iovec)(c.ptr1), c.args[2]) {
		joined = append(joined, unsafe.Slice(v.Base, v.Len)...)
	}
	return d.write(joined)
}

func sysClose(k *kernel, c call, d *descriptor) (int, unix.Errno) {
	if c.int(0) >= firstDescriptor {
		k.descriptors[c.int(0)-firstDescriptor] = nil
		d.release()
	}
	return 0, 0
}

// Results of Poll, as in Go's package internal/poll.
const (
	pollOK = iota
	pollClosing
	pollTimeout
	pollUnsupported
)

// Poll replaces Go's network poller. mode is 'r', 'w', or their sum. op selects the operation:
//
//   - 'o' opens the descriptor for polling, which only checks that it is a socket.
//   - 'e' evicts the waiting goroutines before a close.
//   - 'd' sets a deadline, timeout nanoseconds from now.
//   - 'p' prepares a system call.
//   - 'w' waits after EAGAIN. The wait may end before the descriptor is ready.
func (k *kernel) Poll(op byte, fd uintptr, mode int, timeout int64) int {
	d, err := k.descriptor(k.current(), int(fd))
	if err != 0 {
		return pollUnsupported
	}
	s, ok := d.stream.(*socket)
	if !ok {
		return pollUnsupported
	}
	switch op {
	case 'e':
		d.evicted = true
		s.wake()
	case 'd':
		d.setDeadline(s, mode, timeout)
	case 'p':
		return d.pollResult(mode)
	case 'w':
		if d.pollResult(mode) == pollOK {
			d.wait(s, mode)
		}
		return d.pollResult(mode)
	}
	return pollOK
}

func (d *descriptor) setDeadline(s *socket, mode int, timeout int64) {
	var at time.Time
	if timeout != 0 {
		at = time.Now().Add(time.Duration(timeout))
	}
	if mode != 'w' {
		d.readDeadline = at
		s.readable.fire()
	}
	if mode != 'r' {
		d.writeDeadline = at
		s.writable.fire()
	}
}

func (d *descriptor) deadline(mode int) time.Time {
	if mode == 'r' {
		return d.readDeadline
	}
	return d.writeDeadline
}

func (d *descriptor) pollResult(mode int) int {
	switch at := d.deadline(mode); {
	case d.evicted:
		return pollClosing
	case !at.IsZero() && !time.Now().Before(at):
		return pollTimeout
	}
	return pollOK
}

func (d *descriptor) wait(s *socket, mode int) {
	// The goroutine may have been descheduled between connect and this wait, and so have missed the outcome. That
	// cannot happen after any other system call.
	if s.dialing && (s.connected || s.err != 0) {
		s.dialing = false
		return
	}
	e := &s.writable
	if mode == 'r' {
		e = &s.readable
	}
	if d.deadline(mode).IsZero() {
		<-e.next()
		return
	}
	late := time.NewTimer(time.Until(d.deadline(mode)))
	defer late.Stop()
	select {
	case <-e.next():
	case <-late.C:
	}
}
