package main

func Example() {
	main()
	// Output:
	// stopping the leader of the key's shard
	// the next leader has "hello"
}
