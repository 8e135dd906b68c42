"""`replay export`: the merged model of a run as a Hugging Face folder."""
