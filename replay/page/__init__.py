"""The page as HTML, CSS and JavaScript. It draws what `replay.view` computes."""
