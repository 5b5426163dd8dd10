"""Takes the gradients over from DDP and autograd, and notices their misuse."""
