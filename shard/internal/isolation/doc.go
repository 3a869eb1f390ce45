// Package isolation decides what a read of one shard may see, and when a write may go ahead. It holds the locks of two-phase commit,
// their queue, the intents, the floor of versions, and the gate that every read passes. It knows nothing of Raft, and reads no rows:
// its owner tells it what is proposed and applied, and implements [Replica].
//
// The package keeps one promise. The order of versions is a serial order of all transactions, and once a read at version T has passed
// the gate, no write of its keys gets a version up to T. The writes up to T are therefore a state that never changes.
//
// # One transaction
//
// Shard 1 has the rows limit/ada and stock/pear. Shard 2 has order/7, and is led by another node. A transaction reads the limit and
// the stock, and then changes the order.
//
//  1. The get of limit/ada calls [Shard.Enter], which chooses the node's time, 100, and raises the floor of shard 1 to it. No entry in
//     flight touches the key, and the ceiling shows that any later leader will start above 100. The owner then reads the engine, and
//     [Gate.Check] finds no lock. The response says that the row has version 40, and holds up to 100. The transaction reads at 100.
//  2. Somebody else puts stock/pear. [Shard.Propose] starts its entry above the floor, so the row gets version 101.
//  3. The get of stock/pear finds that row, which is too young. The client reads limit/ada again. It is unchanged, so the transaction
//     moves to 105. Had the limit changed, the client would have asked for stock/pear at 100, and got the old row from the history.
//  4. The commit goes to the leader of shard 2. [Shard.Intend] locks order/7 in memory, and fixes the version 110. Reads of that key at
//     110 or above now wait in the queue, and so do writers.
//  5. That leader repeats both reads in shard 1, which raises the floor there to 110. Whoever changes the stock from now on gets a
//     higher version than the order. So no reader can see the later stock without the order.
//  6. Meanwhile shard 2 logs a put of order/8 with version 112. Its entry says that 110 is still open, so the watermark of every
//     replica stays at 109.
//  7. [Intent.Admit] finds that no entry has touched order/7, and the batch is logged with version 110. The intent ends when it is applied.
//
// If step 4 or 5 meets a lock, the transaction uses two-phase commit instead. Its Prepares pass [Shard.Write], and their locks reach
// readers through [Shard.Announce] and [Shard.Publish].
//
// The lock order is queue.mu, resolveQueue.mu, Shard.mu, and then Store.mu or whatever the methods of Replica lock.
package isolation
